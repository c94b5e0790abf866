"""Network partitions between real daemons, checked for linearizability.

Clients can always reach every member, so a deposed leader that still served requests would be detected. Each
partition heals while the load continues, so the isolated members rejoin a busy cluster.
"""

from __future__ import annotations

import random
import socket
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

import pytest

from raftos.dev.cluster import Member
from tests.cluster.harness.faults import PROCESS_FAULTS, Fault, inject_all, together
from tests.network.namespaces import NetworkCluster, made_in
from tests.network.partitions import PARTITIONS, NetworkArena
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.root, pytest.mark.timeout(300)]

MORE = 3
PAIRS = 12
LONGER = 4
"""A factor for fault durations that makes a partition outlast the link's idle timeout."""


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
