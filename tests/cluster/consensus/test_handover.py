"""Leadership transfers and rolling restarts under concurrent writers.

Unlike a crash, a planned change should only delay writes briefly.
"""

from __future__ import annotations

import itertools

import pytest

from tests.cluster.harness.daemons import Cluster
from tests.cluster.harness.writers import Writers

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120)]

WRITES = 40
TRANSFERS = 9


def test_leadership_transfers_under_load(cluster: Cluster) -> None:
    with Writers(cluster, 1) as writers, cluster.client() as client:
        for member in itertools.islice(itertools.cycle(cluster.members), TRANSFERS):
            writers.progress(WRITES)
            assert client.leader.transfer(member.name).leader == member.name
    writers.check()


def test_a_rolling_restart_under_load(cluster: Cluster) -> None:
    """Each member is stopped gracefully, so a leader transfers leadership before it exits."""
    with Writers(cluster, 2) as writers:
        for member in cluster.members:
            writers.progress(WRITES)
            cluster.stop(member)
            writers.progress(WRITES)
            cluster.start(member)
        writers.progress(WRITES)
    writers.check()
