"""The random faults. Each is a context manager that heals when its block ends."""

from __future__ import annotations

import asyncio
import math
from contextlib import ExitStack, contextmanager

from tests.simulation.system.cluster import API_PORT, PEER_PORT

DURATIONS_S = (0.3, 1, 2, 4, 7, 13)
"""Around an election, a task's lease, the time until a node is down, and until its chunks move."""


def partition(cluster, host):
    return cluster.isolated(host)


def one_way_partition(cluster, host):
    return cluster.network.delayed(*cluster.random.sample(([host], cluster.hosts), 2))


def deposed_leader(cluster, host):
    """The leader loses its peers, while clients and agents still reach it."""
    return cluster.isolated(cluster.leader() or host, port=PEER_PORT)


def lagging_member(cluster, _host):
    member = cluster.random.choice(cluster.followers())
    return cluster.network.delayed(cluster.members, [member], cluster.random.uniform(0.1, 1.5), PEER_PORT)


def late_responses(cluster, host):
    return cluster.network.delayed(cluster.members, [host], cluster.random.uniform(0.3, 3), API_PORT)


def late_requests(cluster, host):
    return cluster.network.delayed([host], cluster.members, cluster.random.uniform(0.3, 3), API_PORT)


@contextmanager
def lost_responses(cluster, host):
    with cluster.network.delayed(cluster.members, [host], port=API_PORT):
        yield
        cluster.network.disconnect(host.process, API_PORT)


@contextmanager
def pause(_cluster, host):
    if process := host.process:
        process.resume_s = math.inf
    yield
    if process:
        process.resume_s = 0.0


@contextmanager
def slow_syncs(cluster, _host):
    members = cluster.random.choice((cluster.members, cluster.random.sample(cluster.members, 1)))
    sync_s = cluster.random.choice((0.02, 0.2, 0.7, 2.0))
    for member in members:
        member.sync_s = sync_s
    yield
    for member in members:
        member.sync_s = 0.0


@contextmanager
def kill(cluster, host, *, power_cut=False):
    host = host if host in cluster.nodes else cluster.random.choice(cluster.nodes)
    cluster.kill(host, power_cut=power_cut)
    with cluster.isolated(*[host] * power_cut):  # A host without power resets no connection.
        yield
    cluster.boot(host)


def power_cut(cluster, host):
    return kill(cluster, host, power_cut=True)


@contextmanager
def blackout(cluster, _host=None):
    """All members lose power at the same instant."""
    with ExitStack() as stack:
        for member in cluster.members:
            stack.enter_context(power_cut(cluster, member))
        yield


FAULTS = (
    partition, one_way_partition, deposed_leader, lagging_member, late_responses, late_requests,
    lost_responses, pause, slow_syncs, kill, power_cut, blackout,
)  # fmt: skip


async def inject(cluster, hosts, duration_s, also=()):
    """Inject overlapping faults of some kinds and of those in `also`, and return once all are healed."""
    random, runtime = cluster.random, cluster.runtime
    kinds, end_s = random.sample(FAULTS, random.randint(3, len(FAULTS))), runtime.now_s + duration_s
    kinds += also

    async def inject_one(fault, host):
        runtime.note("FAULT", fault.__name__, host)
        with fault(cluster, host):
            await asyncio.sleep(min(random.choice(DURATIONS_S), end_s - runtime.now_s))
        runtime.note("HEALED", fault.__name__, host)

    async with asyncio.TaskGroup() as group:
        while runtime.now_s < end_s:
            await asyncio.sleep(random.uniform(0, 4))
            group.create_task(
                inject_one(random.choice(kinds), random.choice([*hosts, cluster.leader() or hosts[0]]))
            )
