"""A long queue of different tasks against one of equal tasks: `python -m bench.compute.varied_queue`.

Each case has three new members and 100 simulated nodes. A simulated task counts as killed if the leader takes
it away, or if its node's lease comes within a second of its end, when a supervisor would stop it.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from itertools import islice
from multiprocessing import get_context
from pathlib import Path
from random import Random
from typing import Any

import psutil
import uvloop

from bench.compute.fair_share import LONG, users
from bench.harness.figures import footprint, parse_when_idle, percentile
from bench.harness.raftos_cluster import Raftos
from raftos import AsyncClient, Client
from raftos.client.contexts import resolve
from raftos.common.limits import LEASE_GRACE_S
from raftos.errors import Unavailable
from raftos.levels import LEVEL
from raftos.rpc.agents import About, Ended, Heartbeat, HeartbeatResponse
from raftos_cli.bench.fake_agents import Actor
from raftos_cli.bench.tasks import ACTING, SLOW_HEARTBEAT, connected
from tests.varied_work import GIB, Job, draw_jobs, draw_node

NODES = 100
OWNERS = 20
IN_FLIGHT = 200
ENDS_PER_S = 50
SETTLE_S = 15
MEASURE_S = 15
Figures = dict[str, float]


class Nodes:
    def __init__(self, send: Callable[[Heartbeat], Awaitable[HeartbeatResponse]]) -> None:
        self.actors: list[Actor] = []
        self.runners: list[asyncio.Task[None]] = []
        self.killed = 0
        self._leases: dict[Actor, float] = {}
        self._send = send
        self._random = Random(0)

    def add(self) -> Actor:
        capacity, labels = draw_node(self._random)
        about = About(f"sim-{len(self.actors)}", capacity=capacity, labels=labels | ACTING, level=LEVEL)
        self.actors.append(actor := Actor(self._send, about, lambda _: None, wait_ms=500))
        self.runners.append(asyncio.create_task(self._run(actor)))
        return actor

    async def _run(self, actor: Actor) -> None:
        while True:
            await self._heartbeat(actor)

    async def _heartbeat(self, actor: Actor) -> None:
        sent_s = time.monotonic()
        until_s = self._leases
        held = len(actor.held)
        with suppress(Unavailable):
            response = await actor.heartbeat()
            self.killed += held if time.monotonic() > until_s.get(actor, 0) else 0
            until_s[actor] = max(until_s.get(actor, 0), sent_s + response.lease_ms / 1000 - LEASE_GRACE_S)

    @property
    def started(self) -> int:
        return sum(len(actor.ran) for actor in self.actors)

    @property
    def repeated(self) -> int:
        return sum(attempt > 1 for actor in self.actors for _, attempt in actor.ran)

    async def end_tasks(self, seconds: float) -> None:
        for _ in range(int(seconds * ENDS_PER_S)):
            actor = self._random.choice(self.actors)
            for key in islice(actor.held.keys() - actor.ended.keys(), 1):
                actor.ended[key] = Ended(*key, 0, usage=LONG)
            await asyncio.sleep(1 / ENDS_PER_S)

    async def placed_per_s(self, count: int) -> float:
        """End every task as soon as it has started, and report it as a long one."""
        began_s = time.monotonic()
        before = self.started
        while self.started - before < count and time.monotonic() < began_s + 60:
            busy = [actor for actor in self.actors if actor.held]
            for actor in busy:
                actor.ended = {key: Ended(*key, 0, usage=LONG) for key in actor.held}
            await asyncio.gather(asyncio.sleep(0.005), *map(self._heartbeat, busy))
        return (self.started - before) / (time.monotonic() - began_s)


@asynccontextmanager
async def simulated_nodes() -> AsyncIterator[Nodes]:
    async with connected(resolve(None, None, None), 1.0) as core:
        nodes = Nodes(partial(core.ask, SLOW_HEARTBEAT))
        try:
            for _ in range(NODES):
                nodes.add()
                await asyncio.sleep(0.02)
            yield nodes
        finally:
            for runner in nodes.runners:
                runner.cancel()
            await asyncio.gather(*nodes.runners, return_exceptions=True)


async def in_batches(calls: Iterable[Awaitable[Any]]) -> list[Any]:
    results = []
    remaining = iter(calls)
    while batch := list(islice(remaining, IN_FLIGHT)):
        results += await asyncio.gather(*batch)
    return results


async def submit(team: Sequence[AsyncClient], jobs: Iterable[Job], count: int) -> list[str]:
    pinned = (job._replace(where=job.where | ACTING) for job in islice(jobs, count))
    return [
        each.id
        for each in await in_batches(
            team[job.owner].tasks.submit(["true"], **job.options()) for job in pinned
        )
    ]


async def cancel_pending(admin: AsyncClient, nodes: Nodes, ids: list[str]) -> None:
    started = {task.partition(".")[0] for actor in nodes.actors for task, _ in actor.ran}
    await in_batches(admin.tasks.cancel(each) for each in ids if each not in started)


def write_p99_ms() -> float:
    """Run this in a process of its own, so that the simulated nodes do not delay it."""
    times = []
    end_s = time.monotonic() + MEASURE_S
    with Client() as client:
        while (began_s := time.monotonic()) < end_s:
            client.kv.put("light", b"x")
            times.append(1000 * (time.monotonic() - began_s))
            time.sleep(0.01)
    return percentile(times, 99)


async def idle_cpu(pid: int, settle_s: float = SETTLE_S) -> float:
    await asyncio.sleep(settle_s)
    return (await asyncio.to_thread(footprint, [pid], MEASURE_S)).cpu_percent


async def busy_queue(jobs: Iterable[Job], count: int, cluster: Raftos) -> Figures:
    leader = cluster.nodes()[0]
    async with AsyncClient(timeout_s=60) as admin, users(admin, OWNERS) as team, simulated_nodes() as nodes:
        term = (await admin.status()).term
        # The baseline has busy nodes too, because their heartbeats are longer.
        first = await submit(team, jobs, 30 * NODES)
        await asyncio.sleep(3)
        await cancel_pending(admin, nodes, first)
        found = {"empty": await idle_cpu(leader.pid, settle_s=3)}
        ids = await submit(team, jobs, count)
        found["idle"] = await idle_cpu(leader.pid)
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:
            light = asyncio.wrap_future(pool.submit(write_p99_ms))
            found["p99"], _ = await asyncio.gather(light, nodes.end_tasks(MEASURE_S))
        found["rate"] = await nodes.placed_per_s(count // 5)
        ids += await submit(team, jobs, count // 5)
        found["memory"] = psutil.Process(leader.pid).memory_info().rss / 2**20
        found["elections"] = (await admin.status()).term - term
        found["killed"] = nodes.killed + nodes.repeated
        await asyncio.to_thread(cluster.cli, "dev", "kill", str(leader.number))
        began_s = time.monotonic()
        added = nodes.add()
        while not added.ran and time.monotonic() < began_s + 60:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.05)
        found["resumed"] = time.monotonic() - began_s
        term = (await admin.status()).term
        await cancel_pending(admin, nodes, ids)
        await asyncio.sleep(6)
        found["elections"] += (await admin.status()).term - term
        return found | {"killed by faults": nodes.killed + nodes.repeated - found["killed"]}


async def idle_objects(count: int, cluster: Raftos, *, has_nodes: bool) -> Figures:
    """Without the nodes' heartbeats, an empty cluster is a much harder baseline."""
    pid = cluster.pids()[0]
    names = [f"s{number}" for number in range(1_000)]
    async with AsyncClient(timeout_s=60) as admin, users(admin, OWNERS) as team, AsyncExitStack() as stack:
        if has_nodes:
            await stack.enter_async_context(simulated_nodes())
        found = {"empty": await idle_cpu(pid, 8)}
        await in_batches(admin.services.run(name, ["true"], replicas=0, needs={"tape": 1}) for name in names)
        found["1,000 stopped services"] = await idle_cpu(pid, 5)
        await in_batches(admin.services.scale(name, 1) for name in names)
        found["1,000 waiting services"] = await idle_cpu(pid, 5)
        await in_batches(admin.services.remove(name) for name in names)
        await submit(team, draw_jobs(Random(1), OWNERS, impossible=1), count)
        return found | {f"{count:,} tasks that never fit": await idle_cpu(pid)}


def measure(case: Callable[[Raftos], Coroutine[Any, Any, Figures]]) -> Figures:
    with tempfile.TemporaryDirectory() as name, closing(Raftos(Path(name) / "home")) as cluster:
        os.environ["RAFTOS_HOME"] = str(Path(name) / "home")
        cluster.start()
        return uvloop.run(case(cluster))


def compare_queues(count: int) -> None:
    varied = measure(partial(busy_queue, draw_jobs(Random(0), OWNERS), count))
    alike = (Job(number % OWNERS, {"cpu": 2_000, "memory": GIB}, {}) for number in range(10**7))
    equal = measure(partial(busy_queue, alike, count))
    for key, text in (
        ("elections", "elections, apart from the killed leader's (target: 0)"),
        ("killed", "running tasks killed (target: 0)"),
        ("killed by faults", "the same after killing the leader, adding a node and cancelling the queue"),
        ("resumed", "seconds from the leader's death to the next placement"),
        ("p99", "a light client's write p99 in ms (target: 2 x)"),
        ("rate", "placements per second (target: 0.5 x)"),
        ("memory", "the leader's memory in MiB (target: 350)"),
    ):
        ratio = f", {varied[key] / equal[key]:.2f} x" if equal[key] else ""
        print(f"{text}: {varied[key]:,.1f} different, {equal[key]:,.1f} equal{ratio}")
    print_idle({"empty": varied["empty"], "full nodes and different tasks": varied["idle"]}, NODES)


def print_idle(found: Figures, nodes: int) -> None:
    empty = found.pop("empty")
    for name, percent in found.items():
        print(f"idle CPU, {nodes} agents, {name}: {percent:.1f} %, {percent / empty:.2f} x (target: 1.5 x)")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=50_000)
    parser.add_argument("--only", choices=("queues", "idle"))
    arguments = parse_when_idle(parser)
    gc.disable()
    if arguments.only != "idle":
        compare_queues(arguments.tasks)
    for nodes in (NODES, 0) if arguments.only != "queues" else ():
        print_idle(measure(partial(idle_objects, arguments.tasks, has_nodes=bool(nodes))), nodes)


if __name__ == "__main__":
    main()
