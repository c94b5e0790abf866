"""Fixtures with clusters of real daemons (`harness/daemons.py`).

`cluster` is a running cluster for one test, and `idle` is one that is not started yet. `shared` serves a
whole module, whose tests must leave it as they found it. No daemon outlives its fixture, and the report of a
failed test includes the daemons' logs.
"""

from __future__ import annotations

import os
import time
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from tests.cluster.harness.daemons import Cluster, running_cluster
from tests.cluster.harness.disks import may_mount
from tests.cluster.harness.shim import cluster_after_outage
from tests.waiting import wait_until

CALM_S = 1.5
"""Longer than a round of the leader's planners."""


@pytest.fixture
def idle(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A three-member cluster, not yet started; `parametrize("idle", [1], indirect=True)` sets the size."""
    with running_cluster(tmp_path, getattr(request, "param", 3)) as made:
        yield made


@pytest.fixture
def cluster(idle: Cluster) -> Cluster:
    """Three members, ready."""
    idle.start()
    return idle


@pytest.fixture(params=["new", "after_outage"])
def any_cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Three ready members: once a new cluster, and once one whose cluster time lags."""
    if request.param == "new":
        made = request.getfixturevalue("idle")
        made.start()
        yield made
    else:
        with cluster_after_outage(tmp_path) as made:
            yield made


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three members shared by a test module, with all members and agents registered and the log idle."""
    with running_cluster(tmp_path_factory.mktemp("shared"), 3) as made:
        made.start()
        made.wait_registered()
        made.settle()
        wait_until("nothing more is committed", lambda: is_calm(made))
        yield made


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """One member for all tests of a file."""
    with running_cluster(tmp_path_factory.mktemp("node"), 1) as made:
        made.start()
        made.wait_registered()
        made.settle()
        yield made


def is_calm(cluster: Cluster) -> bool:
    """Whether the commit index has stopped rising, as it does once a new cluster has finished its setup."""
    before = cluster.status(cluster.members[0])["commit_index"]
    time.sleep(CALM_S)
    return bool(cluster.status(cluster.members[0])["commit_index"] == before)


def pytest_runtest_setup(item: pytest.Item) -> None:
    # CI can mount, so there a test that cannot mount fails instead of being skipped.
    if item.get_closest_marker("root") and not may_mount() and "CI" not in os.environ:
        pytest.skip("needs the right to mount a disk: run it as root")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and isinstance(item, pytest.Function):
        for value in item.funcargs.values():
            if isinstance(value, Cluster):
                report.sections.extend(value.log_tails())
    return report
