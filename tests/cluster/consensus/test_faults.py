"""The history of a mixed workload stays linearizable while members are killed, paused and restarted."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from tests.cluster.harness.daemons import Cluster
from tests.cluster.harness.faults import FIVE_MEMBER_FAULTS, PROCESS_FAULTS, Arena, Fault, inject_all

pytestmark = pytest.mark.timeout(240)

MORE = 3


def run(cluster: Cluster, seed: int, faults: Mapping[str, Fault[Arena]] = PROCESS_FAULTS) -> None:
    """Inject the faults, and assert that at least one write had an unknown outcome."""
    arena = Arena(cluster, seed)
    inject_all(arena, faults, MORE)
    assert arena.load.counts["unknown"] > 0, "the faults caused no unknown outcome"


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(2, 4))
def test_random_process_faults(cluster: Cluster, seed: int) -> None:
    run(cluster, seed)


@pytest.mark.nightly
@pytest.mark.parametrize("idle", [5], indirect=True)
def test_five_members_tolerate_two_failures(idle: Cluster) -> None:
    idle.start()
    run(idle, 6, FIVE_MEMBER_FAULTS)
