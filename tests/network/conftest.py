"""Fixtures for clusters in network namespaces (`namespaces.py`), which need root, `ip` and `nft`.

If those are missing, the tests are skipped with the reason, except in CI, where they fail.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.conftest import pytest_runtest_makereport
from tests.network.namespaces import NetworkCluster, cannot, network_cluster

__all__ = ["pytest_runtest_makereport"]


def pytest_runtest_setup(item: pytest.Item) -> None:
    if "CI" not in os.environ and (reason := cannot()) is not None:
        pytest.skip(reason)


@pytest.fixture
def networked(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[NetworkCluster]:
    """A running cluster of three hosts. Use `parametrize("networked", [5], indirect=True)` for five."""
    with network_cluster(tmp_path, getattr(request, "param", 3)) as made:
        made.start()
        yield made
