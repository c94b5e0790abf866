"""Fixtures for the scheduler's tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.unit.scheduler.planned import Cluster
from tests.unit.scheduler.team import Team
from tests.unit.scheduler.world import World


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path / "state")
    yield cluster
    cluster.close()


@pytest.fixture
def world(tmp_path):
    made = World(tmp_path)
    yield made
    made.close()


@pytest.fixture
def team(cluster):
    yield Team(cluster)
    cluster.machine.check()
