"""Faults that last. Each breaks some members for as long as its block runs; clients still reach them."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, contextmanager

from tests.simulation.system import faults

HUNG_S = 300.0
"""Longer than any scenario."""


def _others(cluster, broken):
    return [member for member in cluster.members if member not in broken]


@contextmanager
def _each(fault, cluster, broken):
    with ExitStack() as stack:
        for member in broken:
            stack.enter_context(fault(cluster, member))
        yield


@contextmanager
def _cut(cluster, one_side, other_side):
    with cluster.network.delayed(one_side, other_side), cluster.network.delayed(other_side, one_side):
        yield


def dead(cluster, broken):
    return _each(faults.kill, cluster, broken)


def without_power(cluster, broken):
    return _each(faults.power_cut, cluster, broken)


def frozen(cluster, broken):
    return _each(faults.pause, cluster, broken)


@contextmanager
def hung_disks(_cluster, broken):
    for member in broken:
        member.sync_s = HUNG_S
    try:
        yield
    finally:
        for member in broken:
            member.sync_s = 0.0


@contextmanager
def full_disks(_cluster, broken):
    for member in broken:
        member.disk.is_full = True
    yield
    for member in broken:
        member.disk.is_full = False


def cut_singly(cluster, broken):
    return _cut(cluster, broken, cluster.members)


def cut_as_group(cluster, broken):
    return _cut(cluster, broken, _others(cluster, broken))


def receiving_nothing(cluster, broken):
    return cluster.network.delayed(_others(cluster, broken), broken)


def sending_nothing(cluster, broken):
    return cluster.network.delayed(broken, _others(cluster, broken))


def behind_bridge(cluster, broken):
    """One of the other members still reaches both sides."""
    bridge = cluster.random.choice(_others(cluster, broken))
    return _cut(cluster, broken, _others(cluster, [*broken, bridge]))


@contextmanager
def flapping(cluster, broken):
    async def flap(member):
        fault = cluster.random.choice((cut_singly, frozen, dead))
        while True:
            cluster.runtime.note("FLAP", fault.__name__, member)
            with fault(cluster, [member]):
                await asyncio.sleep(cluster.random.choice((1.5, 3, 6)))
            cluster.runtime.note("BACK", member)
            await asyncio.sleep(cluster.random.choice((0.3, 1, 3)))

    tasks = [asyncio.create_task(flap(member)) for member in broken]
    yield
    for task in tasks:
        task.cancel()


def mixed(cluster, broken):
    def any_fault(cluster, member):
        fault = cluster.random.choice(SINGLE_KINDS)
        cluster.runtime.note("LASTING", fault.__name__, member)
        return fault(cluster, [member])

    return _each(any_fault, cluster, broken)


SINGLE_KINDS = (
    cut_as_group,
    frozen,
    hung_disks,
    behind_bridge,
    full_disks,
    flapping,
    sending_nothing,
    receiving_nothing,
    cut_singly,
    without_power,
    dead,
)
ALL = (*SINGLE_KINDS, mixed)
WITHOUT_QUORUM = (cut_singly, frozen, without_power, dead)
"""On a majority, these leave no quorum anywhere, and can be undone."""
