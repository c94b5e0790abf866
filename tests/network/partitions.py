"""Named network partitions between real daemons."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from raftos.dev.cluster import Member
from tests.cluster.harness.faults import MEANWHILE, Arena, Fault
from tests.network.namespaces import NetworkCluster

FLAPS = 8


@dataclass
class NetworkArena(Arena):
    network: NetworkCluster


@contextmanager
def healed(network: NetworkCluster) -> Iterator[None]:
    """Heal all partitions when the block exits."""
    try:
        yield
    finally:
        network.heal()


@contextmanager
def dropped(network: NetworkCluster, ways: Iterable[tuple[Member, Member]]) -> Iterator[None]:
    """Drop the packets of each (sender, receiver) pair for the duration of the block."""
    with healed(network):
        for sender, receiver in ways:
            network.drop(sender, receiver)
        yield


def both_ways(one: Member, others: Iterable[Member]) -> list[tuple[Member, Member]]:
    return [way for other in others for way in ((one, other), (other, one))]


@contextmanager
def leader_isolated(arena: NetworkArena) -> Iterator[None]:
    """Isolate the leader until another is elected. It returns with an old term and uncommitted entries."""
    leader = arena.cluster.leader()
    with dropped(arena.network, both_ways(leader, arena.cluster.followers())):
        arena.another_leads(leader)
        yield


@contextmanager
def follower_isolated(arena: NetworkArena) -> Iterator[None]:
    follower = arena.follower()
    others = [member for member in arena.cluster.members if member is not follower]
    with dropped(arena.network, both_ways(follower, others)):
        yield


@contextmanager
def leader_not_heard(arena: NetworkArena) -> Iterator[None]:
    """Drop the leader's outgoing packets, but not its incoming ones."""
    leader = arena.cluster.leader()
    with dropped(arena.network, [(leader, other) for other in arena.cluster.followers()]):
        arena.another_leads(leader)
        yield


@contextmanager
def leader_deaf(arena: NetworkArena) -> Iterator[None]:
    """Drop the leader's incoming packets. Its heartbeats must not prevent an election forever."""
    leader = arena.cluster.leader()
    with dropped(arena.network, [(other, leader) for other in arena.cluster.followers()]):
        yield


@contextmanager
def follower_not_heard(arena: NetworkArena) -> Iterator[None]:
    follower = arena.follower()
    others = [member for member in arena.cluster.members if member is not follower]
    with dropped(arena.network, [(follower, other) for other in others]):
        yield


@contextmanager
def follower_deaf(arena: NetworkArena) -> Iterator[None]:
    """Drop a follower's incoming packets, so that it can campaign but receives no votes."""
    follower = arena.follower()
    others = [member for member in arena.cluster.members if member is not follower]
    with dropped(arena.network, [(other, follower) for other in others]):
        yield


@contextmanager
def bridge_beside_leader(arena: NetworkArena) -> Iterator[None]:
    """Partition the leader from one follower, while the third member reaches both."""
    with dropped(arena.network, both_ways(arena.cluster.leader(), [arena.follower()])):
        yield


@contextmanager
def bridge_by_leader(arena: NetworkArena) -> Iterator[None]:
    """Partition two followers from each other, while the leader reaches both."""
    one, other = arena.followers(2)
    with dropped(arena.network, both_ways(one, [other])):
        yield


@contextmanager
def half_a_link(arena: NetworkArena) -> Iterator[None]:
    """Drop the packets from the leader to one follower, in that direction only."""
    ways = [(arena.cluster.leader(), arena.follower())]
    with dropped(arena.network, ways):
        yield


@contextmanager
def nobody_sees_anybody(arena: NetworkArena) -> Iterator[None]:
    pairs = list(itertools.permutations(arena.cluster.members, 2))
    with dropped(arena.network, pairs):
        yield


@contextmanager
def flapping_link(arena: NetworkArena) -> Iterator[None]:
    """Repeatedly cut and heal the link between the leader and a follower, in one or both directions."""
    with healed(arena.network):
        one, other = arena.cluster.leader(), arena.follower()
        for _ in range(FLAPS):
            arena.network.drop(*arena.choice.sample([one, other], 2))
            if arena.choice.random() < 0.5:
                arena.network.cut(one, other)
            arena.moment(0.6)
            arena.load.progress(MEANWHILE)
            arena.network.heal()
            arena.moment(0.4)
        yield


@contextmanager
def isolated_in_turn(arena: NetworkArena) -> Iterator[None]:
    """Isolate three successive leaders, reconnecting each one as the next is isolated."""
    with healed(arena.network):
        for _ in range(3):
            leader, followers = arena.cluster.leader(), arena.cluster.followers()
            arena.network.heal()
            for follower in followers:
                arena.network.cut(leader, follower)
            arena.another_leads(leader)
            arena.load.progress(MEANWHILE)
            arena.moment(0.5)
        yield


PARTITIONS: dict[str, Fault[NetworkArena]] = {
    "leader isolated": Fault(leader_isolated),
    "follower isolated": Fault(follower_isolated, least_s=0.8),
    "leader not heard": Fault(leader_not_heard),
    "leader deaf": Fault(leader_deaf, least_s=0.8),
    "follower not heard": Fault(follower_not_heard, least_s=0.8),
    "follower deaf": Fault(follower_deaf, least_s=0.8),
    "bridge beside the leader": Fault(bridge_beside_leader, least_s=1),
    "bridge by the leader": Fault(bridge_by_leader, least_s=0.5),
    "half a link": Fault(half_a_link, least_s=1),
    "nobody sees anybody": Fault(nobody_sees_anybody, serves=False),
    "flapping link": Fault(flapping_link),
    "leaders isolated in turn": Fault(isolated_in_turn),
}
