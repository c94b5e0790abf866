"""One random run: workloads under faults, and then the checks that all work finishes."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from random import Random

from raftos.errors import Expired, Unavailable
from tests.simulation.system import faults
from tests.simulation.system.bursts import Bursts
from tests.simulation.system.cluster import TOKEN, simulate
from tests.simulation.system.replicas import ShortLivedReplicas
from tests.simulation.system.teams import Teams
from tests.simulation.system.workloads import Files, Keys, Locks, PausingTasks, Services, Tasks

FAULTS_S = 25
CHECK_S = 0.05
MIXES = ((Keys, Locks, Bursts), (Files,), (PausingTasks, Services, Bursts), (Teams,), (ShortLivedReplicas,))


def run_seed(seed, *, trace=False):
    """Return the run's digest. Raises Violation, or the unexpected error of an SDK call."""
    random, kinds = Random(seed), MIXES[seed % len(MIXES)]
    has_tasks = issubclass(kinds[0], Tasks)
    return simulate(
        partial(_run, kinds),
        seed,
        members=random.choice((3, 4, 5) if Files in kinds else (3, 3, 3, 5)),
        agents=2 * has_tasks,
        tasks=has_tasks and random.random() < 0.5,
        agent_clock_rate=random.uniform(0.85, 1.15),
        trace=trace,
        snapshot_interval_ms=15_000 if seed % 6 == 4 else 0,
    )


async def _run(kinds, cluster):
    workloads, is_healed = [kind(cluster) for kind in kinds], False

    async def run_client(workload, name):
        """Repeat the step until one that began after the faults has succeeded."""
        members = cluster.random.sample(cluster.members, len(cluster.members))
        async with cluster.client(
            *members, token=workload.tokens.get(name, TOKEN), timeout_s=cluster.random.choice((2, 10))
        ) as client:
            while True:
                await asyncio.sleep(cluster.random.uniform(0, workload.pause_s))
                is_last = is_healed
                with suppress(Unavailable, Expired):
                    await workload.step(client, name)
                    if is_last:
                        return

    async def keep_checking():
        while True:
            await asyncio.sleep(CHECK_S)
            for workload in workloads:
                workload.check()

    def have_same_state():
        machines = [host.driver._machine for host in cluster.members]
        return len({(machine.applied_index, machine.state_hash) for machine in machines}) == 1

    async with cluster.client(timeout_s=30) as client:
        hosts = []
        for workload in workloads:
            await workload.prepare(client)
            names = [f"{type(workload).__name__.lower()}{number}" for number in range(workload.clients)]
            hosts += [cluster.spawn(name, run_client(workload, name)) for name in names]
        cluster.spawn("checker", keep_checking())
        await faults.inject(cluster, [*cluster.nodes, *hosts], FAULTS_S)
        is_healed = True
        await cluster.until(
            "a call of every client", lambda: all(host.process.main.done() for host in hosts), 60
        )
        for workload in workloads:
            await workload.verify(client)
        await cluster.until("the same state on all members", have_same_state)
        troubles = [host.driver.status().trouble for host in cluster.members]
        cluster.runtime.require(not any(troubles), f"an undamaged member is unhealthy: {troubles}")
