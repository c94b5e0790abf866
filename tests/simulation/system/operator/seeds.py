"""One run of the operator mode. The faults destroy no disk: only the operator does, one at a time."""

from __future__ import annotations

import asyncio
from functools import partial
from random import Random

from tests.simulation.system import faults
from tests.simulation.system.cluster import API_PORT, PEER_PORT, simulate
from tests.simulation.system.operator.checks import check_members, readyz
from tests.simulation.system.operator.procedures import Operator, Site

FAULTS_S = 20
STEPS = 3
PROCEDURES = (
    Operator.restart, Operator.replace_disks, Operator.replace_disks, Operator.replace_hot_disk,
    Operator.replace_without_room, Operator.add, Operator.drain_and_remove,
)  # fmt: skip


def slow_peer(cluster, host):
    """A member misses polls, but no election timeout."""
    return cluster.network.delayed([host], cluster.members, cluster.random.uniform(0.3, 0.5), PEER_PORT)


def slow_copying(cluster, _host):
    return cluster.network.delayed(cluster.members, cluster.members, cluster.random.uniform(0.1, 1), API_PORT)


def run_seed(seed, *, trace=False):
    """Return the run's digest. Raises Violation, or the unexpected error of an SDK call."""
    random = Random(seed)
    site = Site(
        members=random.choice((3, 3, 3, 4, 5)),
        copies=random.choice((2, 3, 3, 5)),
        is_tiered=random.random() < 0.35,
        check=(readyz, check_members)[seed % 2],
    )
    return run(site, random.choices(PROCEDURES, k=STEPS), seed, has_slow_link=True, trace=trace)


def run(site, procedures, seed=0, *, faults_s=FAULTS_S, has_slow_link=False, trace=True):
    """Apply each procedure to another of the first members."""
    operator = Operator(site)
    scenario = partial(_operate, operator, site, procedures, faults_s, has_slow_link)
    return simulate(scenario, seed, members=site.members, trace=trace, prepare=operator.prepare)


async def _operate(operator, site, procedures, faults_s, has_slow_link, cluster):
    async def inject():
        await faults.inject(cluster, cluster.members, faults_s, also=(slow_peer, slow_copying) * 2)
        operator.healed_s = cluster.runtime.now_s

    await operator.store_first_files()
    uploader = cluster.spawn("uploader", operator.uploads.run())
    injector = cluster.spawn("faults", inject())
    await asyncio.sleep(cluster.random.uniform(0, faults_s / 4))
    hosts = cluster.random.sample(cluster.members, len(procedures))
    for procedure, host in zip(procedures, hosts, strict=True):
        cluster.runtime.note("OPERATOR", procedure.__name__, host, *site[:-1], site.check.__name__)
        await procedure(operator, host)
    await cluster.until("the end of the faults", injector.process.main.done, 2 * FAULTS_S)
    await operator.wait(check_members, None)
    if has_slow_link:
        cluster.kill(uploader)  # The link could not keep up with it.
        host = cluster.random.choice(cluster.members)
        cluster.runtime.note("OPERATOR", "upload_beside_slow_link", host)
        await operator.upload_beside_slow_link(host)
    async with cluster.client(timeout_s=30) as client:
        await operator.uploads.verify(client)
