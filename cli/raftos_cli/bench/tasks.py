"""`raftos bench tasks`: measures how fast tasks are scheduled and completed.

    real   runs `true` N times on the cluster's nodes
    dry    uses a temporary cluster with simulated agents, so only the leader is measured

A dry run schedules all tasks before it completes any, so that the two rates are measured separately.
"""

from __future__ import annotations

import asyncio
import math
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from importlib.metadata import version
from pathlib import Path
from types import MappingProxyType

import msgspec

from raftos.client.contexts import Target, resolve
from raftos.client.core import Core
from raftos.common.portable import require_linux
from raftos.errors import StartupError, Unavailable
from raftos.levels import LEVEL
from raftos.rpc.agents import SYNC, About, Assigned, Ended
from raftos.state.domains import tasks
from raftos_cli.bench.fake_agents import SILENCE_S, Actor
from raftos_cli.common.base import Invocation

POLL_INTERVAL_S = 0.02
MAX_CONCURRENT = 64
"""Maximum number of simulated agents that register concurrently."""
SLOW_HEARTBEAT = replace(SYNC, attempt_timeout_s=10.0)
"""The heartbeat RPC with a longer timeout. No member fails in a benchmark, so a retry would only add load."""
ACTING = {"acts": "yes"}
"""The label of simulated nodes. Benchmark tasks require the label, so that real members never run them."""
ARRAY_SIZE = tasks.MAX_BULK


class Figures(msgspec.Struct, frozen=True):
    """The result of one run. Rates are in tasks per second; latencies are from submission to start."""

    tasks: int
    nodes: int
    assigned_per_s: float
    ended_per_s: float
    p50_ms: float
    p99_ms: float
    failures: int


def dry(count: int, nodes: int) -> Figures:
    """Benchmark the leader of a temporary cluster. Raises StartupError if the cluster does not start."""
    require_linux("--dry")
    with tempfile.TemporaryDirectory(prefix="raftos-bench-") as home:
        environment = {**os.environ, "RAFTOS_HOME": home}
        _raftos(environment, "dev", "start", "--detach")
        try:
            os.environ["RAFTOS_HOME"] = home
            return asyncio.run(_dry(resolve(None, None, None), count, nodes))
        finally:
            _raftos(environment, "dev", "stop")


def _raftos(environment: dict[str, str], *arguments: str) -> None:
    """Run the `raftos` program with these arguments. Raises StartupError if it fails."""
    command = [str(Path(sys.executable).with_name("raftos")), *arguments]
    done = subprocess.run(command, check=False, capture_output=True, text=True, env=environment)
    if done.returncode:
        raise StartupError(f"cannot start the benchmark cluster: {done.stderr.strip()}")


async def _dry(target: Target, count: int, nodes: int) -> Figures:
    """Measure how fast the leader assigns `count` tasks to simulated agents, and completes them."""
    slots = math.ceil(count / nodes) + 1
    async with acting(target, nodes, {"cpu": slots * tasks.CORE}) as actors:
        async with connected(target, 30.0) as core:
            began_s = time.perf_counter()
            await submit(core, count, where=ACTING)
            await _until(lambda: sum(len(actor.ran) for actor in actors) == count)
        times = sorted(at_s - began_s for actor in actors for at_s in actor.ran.values())
        ending_s = time.perf_counter()
        await report(actors)
        ended_s = time.perf_counter() - ending_s
    return Figures(
        tasks=count,
        nodes=nodes,
        assigned_per_s=count / times[-1],
        ended_per_s=count / ended_s,
        p50_ms=_ms(times, 0.5),
        p99_ms=_ms(times, 0.99),
        failures=0,
    )


@asynccontextmanager
async def connected(target: Target, timeout_s: float) -> AsyncIterator[Core]:
    """Yield an RPC client of the cluster, and close it after the block."""
    core = Core(target, timeout_s=timeout_s, attempt_timeout_s=5.0)
    try:
        yield core
    finally:
        await core.close()


@asynccontextmanager
async def acting(
    target: Target, nodes: int, capacity: dict[str, int], labels: dict[str, str] = ACTING
) -> AsyncIterator[list[Actor]]:
    """Run `nodes` simulated agents, spread evenly over the members, and yield once all are registered."""
    semaphore = asyncio.Semaphore(MAX_CONCURRENT)
    endpoints = target.endpoints
    targets = [
        msgspec.structs.replace(target, endpoints=endpoints[at:] + endpoints[:at])
        for at in range(len(endpoints))
    ]

    async def live(actor: Actor) -> None:
        """Register a simulated agent, then send its heartbeats until cancelled."""
        async with semaphore:
            while not actor.is_known:
                await _heartbeat(actor)
        while True:
            await _heartbeat(actor)

    async with AsyncExitStack() as stack:
        cores = [await stack.enter_async_context(connected(each, 30.0)) for each in targets]
        actors = [
            Actor(
                partial(cores[number % len(cores)].ask, SLOW_HEARTBEAT),
                About(
                    f"dry-{number}",
                    version=version("raftos-cluster"),
                    capacity=capacity,
                    labels=labels,
                    level=LEVEL,
                ),
                _begin,
            )
            for number in range(nodes)
        ]
        runners = [asyncio.create_task(live(actor)) for actor in actors]
        try:
            await _until(lambda: all(actor.is_known for actor in actors))
            yield actors
        finally:
            for runner in runners:
                runner.cancel()
            await asyncio.gather(*runners, return_exceptions=True)


async def _heartbeat(actor: Actor) -> None:
    """Send one heartbeat of a simulated agent; pause if it is muted or the cluster is unavailable."""
    if actor.is_silent:
        await asyncio.sleep(SILENCE_S)
        return
    try:
        await actor.heartbeat()
    except Unavailable:
        await asyncio.sleep(POLL_INTERVAL_S)


def _begin(_assigned: Assigned) -> Ended | None:
    """Leave the attempt running; `report` completes all attempts after the last has started."""


async def report(actors: Sequence[Actor]) -> None:
    """Complete all running attempts, and wait until the leader has acknowledged the results."""
    semaphore = asyncio.Semaphore(MAX_CONCURRENT * 4)

    async def end(actor: Actor) -> None:
        # Send an extra heartbeat with the results, alongside the agent's pending long poll.
        async with semaphore:
            while actor.held:
                actor.end_all()
                await _heartbeat(actor)

    await asyncio.gather(*map(end, actors))


def real(run: Invocation, count: int) -> Figures:
    """Benchmark an existing cluster by running `true` on its nodes `count` times."""
    return asyncio.run(_real(resolve(run.endpoints or None, run.context, None), count, run.timeout_s))


async def _real(target: Target, count: int, timeout_s: float) -> Figures:
    """Submit `count` tasks, wait for all of them, and return the completion rate."""
    async with connected(target, timeout_s) as core:
        began_s = time.perf_counter()
        names = await submit(core, count)
        details = [await _wait_for_result(core, name) for name in names]
        took_s = time.perf_counter() - began_s
    failures = count - sum(detail.states.get("succeeded", 0) for detail in details if detail.states)
    return Figures(
        tasks=count,
        nodes=0,
        assigned_per_s=0.0,
        ended_per_s=count / took_s,
        p50_ms=0.0,
        p99_ms=0.0,
        failures=failures,
    )


async def _wait_for_result(core: Core, name: str) -> tasks.TaskDetail:
    while True:
        show = tasks.Show(name)
        detail = await core.query(show, lambda raw: msgspec.msgpack.decode(raw, type=tasks.TaskDetail))
        if detail.state in {"succeeded", "failed", "cancelled"}:
            return detail
        await asyncio.sleep(POLL_INTERVAL_S)


def format_figures(figures: Figures) -> str:
    ended = f"{figures.tasks} tasks ended, {figures.ended_per_s:.0f} per second, {figures.failures} failed"
    if not figures.nodes:
        return ended
    return (
        f"{figures.assigned_per_s:.0f} per second were assigned to {figures.nodes} nodes, 50 % within "
        f"{figures.p50_ms:.0f} ms, 99 % within {figures.p99_ms:.0f} ms\n{ended}"
    )


async def submit(core: Core, count: int, where: Mapping[str, str] = MappingProxyType({})) -> list[str]:
    """Submit `count` tasks, split into arrays, and return the ids of the arrays."""
    spec = tasks.Spec(("true",), where=dict(where))
    submits = [tasks.Submit(spec, count=min(ARRAY_SIZE, count - at)) for at in range(0, count, ARRAY_SIZE)]
    responses = await asyncio.gather(*(core.command(submit, tasks.Submitted) for submit in submits))
    return [response.id for response in responses]


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - no single event covers all the agents
        await asyncio.sleep(POLL_INTERVAL_S)


def _ms(times: Sequence[float], share: float) -> float:
    """Return the quantile `share` of sorted times in seconds, as milliseconds."""
    return round(times[min(int(len(times) * share), len(times) - 1)] * 1000, 1)
