"""The fixture `raftos_cluster`, and failure reports. Every pytest run loads this, so it imports little."""

from __future__ import annotations

import sys
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from raftos.testing import Cluster


@pytest.fixture
def raftos_cluster() -> Iterator[Cluster]:
    """A private raftos cluster of three members, which `Client()` connects to."""
    from raftos.testing import Cluster

    with Cluster() as cluster:
        yield cluster


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport() -> Generator[None, Any, None]:
    """Add the faults and logs of a failed test's clusters to its report."""
    outcome = yield
    if "raftos.testing" in sys.modules:
        from raftos.dev.report import all_sections, forget_stopped

        report = outcome.get_result()
        if report.failed:
            report.sections.extend(all_sections())
        forget_stopped()
