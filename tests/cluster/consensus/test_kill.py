"""SIGKILL under concurrent writers: no acknowledged write is lost or duplicated.

A seed determines the writers' choices and the delays before kills and restarts; other timing depends on the
host.
"""

from __future__ import annotations

import pytest

from tests.cluster.harness.daemons import Cluster
from tests.cluster.harness.writers import Writers, moment

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120)]

SEEDS = range(1, 6)
WRITES = 40


@pytest.mark.parametrize("seed", SEEDS)
def test_writes_survive_leader_crash(cluster: Cluster, seed: int) -> None:
    with Writers(cluster, seed) as writers:
        writers.progress(WRITES)
        moment(seed)
        victim = cluster.leader()
        cluster.kill(victim)
        writers.progress(WRITES)
        cluster.start(victim)
        writers.progress(WRITES)
    writers.check()


@pytest.mark.parametrize("seed", SEEDS)
def test_writes_survive_follower_crash(cluster: Cluster, seed: int) -> None:
    with Writers(cluster, seed) as writers:
        writers.progress(WRITES)
        victim = moment(seed).choice(cluster.followers())
        cluster.kill(victim)
        writers.progress(WRITES)
        cluster.start(victim)
        writers.progress(WRITES)
    writers.check()


@pytest.mark.parametrize("seed", SEEDS)
def test_writes_resume_after_two_of_three_crash(cluster: Cluster, seed: int) -> None:
    """Nothing is acknowledged until one restarts. Writes in flight are applied at most once."""
    with Writers(cluster, seed) as writers:
        writers.progress(WRITES)
        victims = moment(seed).sample(cluster.members, 2)
        cluster.kill(*victims)
        before = writers.acknowledgements
        writers.trouble(4)
        assert writers.acknowledgements <= before + 2 * len(cluster.members), "acknowledged by one of three"
        cluster.spawn(victims[0])
        writers.progress(WRITES)
        cluster.start(victims[1])
        writers.progress(WRITES)
    writers.check()


@pytest.mark.parametrize("seed", SEEDS)
def test_writes_survive_crash_of_all_members(cluster: Cluster, seed: int) -> None:
    with Writers(cluster, seed) as writers:
        writers.progress(WRITES)
        choice = moment(seed)
        cluster.kill(*cluster.members)
        writers.trouble(4)
        for member in choice.sample(cluster.members, len(cluster.members)):
            cluster.spawn(member)
        writers.progress(WRITES)
    writers.check()


@pytest.mark.parametrize("seed", range(1, 6))
def test_writes_survive_repeated_crashes(cluster: Cluster, seed: int) -> None:
    """Ten kills in a row, mostly of the leader, without waiting for the last victim to catch up."""
    with Writers(cluster, seed) as writers:
        for death in range(10):
            writers.progress(WRITES)
            choice = moment(seed * 100 + death)
            victim = cluster.leader() if choice.random() < 0.7 else choice.choice(cluster.members)
            cluster.kill(victim)
            moment(seed * 100 + death, 1.0)
            cluster.spawn(victim)
        cluster.wait_ready()
        writers.progress(WRITES)
    writers.check()
