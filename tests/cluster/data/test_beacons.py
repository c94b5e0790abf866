"""Beacons on real daemons: they spread to all members and expire with their TTL."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from raftos.dev.cluster import Member
from tests.cluster.harness.daemons import Cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120)]

TOPIC = "chat/general"
RENEWALS = 30


def states(cluster: Cluster, member: Member) -> dict[str, str]:
    """Return each beacon's state by name, as one member lists it."""
    with cluster.client(member) as client:
        return {beacon.name: beacon.state for beacon in client.beacons.list(TOPIC)}


def announce(cluster: Cluster, member: Member, name: str, state: str, ttl_s: float = 60) -> None:
    with cluster.client(member) as client:
        client.beacons.announce(TOPIC, name, state, ttl_s=ttl_s)


def wait_for(cluster: Cluster, expected: dict[str, str], *members: Member) -> None:
    for member in members or cluster.members:
        wait_until(
            f"{member.name} lists {expected}", lambda member=member: states(cluster, member) == expected
        )  # type: ignore[misc]


def test_beacons_survive_quorum_loss_and_expire(cluster: Cluster) -> None:
    """Beacons need no quorum, and a restarted member receives them from its peers."""
    one, two, three = cluster.members
    cluster.wait_registered()
    index = cluster.settle()["commit_index"]
    for _ in range(RENEWALS):
        announce(cluster, one, "ada", "here")
    announce(cluster, two, "bob", "typing", ttl_s=10)
    wait_for(cluster, {"ada": "here", "bob": "typing"})
    # A new cluster still makes a few writes of its own, such as registering its file stores.
    assert cluster.settle()["commit_index"] - index < RENEWALS, "the beacons are in the log"

    cluster.kill(two, three)
    announce(cluster, one, "cyd", "alone")
    assert states(cluster, one).keys() >= {"ada", "cyd"}
    cluster.start(two, three)
    wait_for(cluster, {"ada": "here", "cyd": "alone"})

    announce(cluster, three, "ada", "moved")
    wait_for(cluster, {"ada": "moved", "cyd": "alone"})


def test_paused_member_delays_neither_beacons_nor_writes(cluster: Cluster) -> None:
    paused, *others = cluster.followers()
    cluster.pause(paused)
    leader = cluster.leader()
    with cluster.client(leader) as client, ThreadPoolExecutor(1) as pool:
        client.kv.put("warm", "up")
        announcing = pool.submit(
            lambda: [client.beacons.announce(TOPIC, f"n{number}", ttl_s=60) for number in range(200)]
        )
        for number in range(50):
            client.kv.put("a", str(number))
        announcing.result(30)
    wait_until("the other follower has all beacons", lambda: len(states(cluster, others[0])) == 200)
    cluster.resume(paused)
    with cluster.client(leader) as client:
        client.beacons.announce(TOPIC, "last", "")
    wait_until("the resumed member receives beacons", lambda: "last" in states(cluster, paused))
