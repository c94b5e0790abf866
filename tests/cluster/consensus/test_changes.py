"""The history stays linearizable while a member joins and leaves during process faults.

Faults target all members, including the guest while it joins.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.harness.changes import Guest, outgrow_journals
from tests.cluster.harness.daemons import Cluster, running_cluster
from tests.cluster.harness.faults import PROCESS_FAULTS, Arena, inject_all

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

MORE = 5


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Cluster]:
    """Three members at the newest feature level, and a guest that has not joined yet."""
    with running_cluster(tmp_path, 3, guests=1) as made:
        outgrow_journals(made)
        yield made


@pytest.mark.parametrize("seed", range(2, 4))
def test_changes_under_random_process_faults(hosts: Cluster, seed: int) -> None:
    inject_all(Arena(hosts, seed), Guest(hosts, seed).changes(PROCESS_FAULTS), MORE)
