"""Network partitions between real daemons, checked for linearizability.

Clients can always reach every member, so a deposed leader that still served requests would be detected. Each
partition heals while the load continues, so the isolated members rejoin a busy cluster.
"""

from __future__ import annotations

import itertools
import random
import socket
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial

import pytest

from raftos.dev.cluster import Member
from tests.cluster.harness.faults import MEANWHILE, PROCESS_FAULTS, Arena, Fault, inject_all, together
from tests.network.namespaces import NetworkCluster, made_in
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.root, pytest.mark.timeout(300)]

MORE = 3
PAIRS = 12
FLAPS = 8
LONGER = 4
"""A factor for fault durations that makes a partition outlast the link's idle timeout."""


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


LOST = ("leader killed", "follower killed", "leader paused", "follower paused")
"""The process faults that affect one member, so that five keep a quorum with one more partitioned."""
COMBINED_FAULTS: dict[str, Fault[NetworkArena]] = {
    f"{process} and {network}": together(PROCESS_FAULTS[process], fault)
    for process in LOST
    for network, fault in PARTITIONS.items()
    if fault.serves
}


def run(
    network: NetworkCluster,
    seed: int,
    more: int | None,
    faults: Mapping[str, Fault[NetworkArena]] = PARTITIONS,
) -> None:
    longer = 1 if more is None else LONGER
    inject_all(NetworkArena(network, seed, network, longer=longer), faults, more)


def test_each_partition_once(networked: NetworkCluster) -> None:
    """A connected majority keeps serving, and a minority acknowledges no writes and serves no stale reads."""
    run(networked, 1, None)


@pytest.mark.parametrize("seed", range(2, 5))
def test_random_partitions(networked: NetworkCluster, seed: int) -> None:
    """The partitions also last longer than the link's idle timeout."""
    run(networked, seed, MORE)


@pytest.mark.parametrize("networked", [5], indirect=True)
def test_partitions_while_one_of_five_is_lost(networked: NetworkCluster) -> None:
    """A majority keeps serving with two simultaneous faults."""
    chosen = random.Random(5).sample(sorted(COMBINED_FAULTS), PAIRS)
    run(networked, 5, None, {name: COMBINED_FAULTS[name] for name in chosen})


def arrives(network: NetworkCluster, sender: Member, receiver: Member) -> bool:
    """Whether a UDP datagram gets from `sender` to `receiver`, which tests one direction only."""
    switch = network.switch
    kind = partial(socket.socket, socket.AF_INET, socket.SOCK_DGRAM)
    with (
        made_in(switch.namespace(receiver.name), kind) as listener,
        made_in(switch.namespace(sender.name), kind) as source,
    ):
        listener.bind((switch.address(receiver.name), 0))
        listener.settimeout(0.5)
        source.sendto(b"?", listener.getsockname())
        with suppress(TimeoutError):
            return listener.recv(1) == b"?"
        return False


def test_packets_are_dropped_one_way(networked: NetworkCluster) -> None:
    """The leader's packets are dropped, while its peers' packets still reach it."""
    leader, [follower, other] = networked.leader(), networked.followers()
    networked.drop(leader, follower)
    networked.drop(leader, other)
    wait_until("another leads", lambda: any(map(networked.leads, (follower, other))))
    wait_until("the old leader knows that it may not", lambda: not networked.leads(leader))
    assert [arrives(networked, leader, each) for each in (follower, other)] == [False, False]
    assert [arrives(networked, each, leader) for each in (follower, other)] == [True, True]
    networked.heal()
    assert arrives(networked, leader, follower)
    networked.settle()
