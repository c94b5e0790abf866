"""How fast tasks are placed and ended: `raftos bench tasks`.

    real   `true` runs so many times on the machines of the cluster
    dry    a cluster of its own, with simulated agents: only the leader is measured

A dry run places all tasks first, and has them end after that, so that each figure is of one thing.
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
from raftos.rpc.agents import SYNC, About, Assigned, Ended
from raftos.state.domains import tasks
from raftos_cli.bench.fake_agents import SILENCE_S, Actor
from raftos_cli.common.base import Invocation

SETTLE_S = 0.02
AT_ONCE = 64
"""Machines that make a connection at the same time."""
PATIENT_SYNC = replace(SYNC, patience_s=10.0)
"""No member is lost here, and a busy one is not to be asked twice."""
ACTING = {"acts": "yes"}
"""The label of machines that run nothing: the members run tasks too, and are to get none of these."""
PART = tasks.MAX_BULK


class Figures(msgspec.Struct, frozen=True):
    """The result of one run. Rates are tasks a second, times milliseconds from submit to the node."""

    tasks: int
    nodes: int
    assigned_per_s: float
    ended_per_s: float
    p50_ms: float
    p99_ms: float
    failures: int


def dry(count: int, nodes: int) -> Figures:
    """Measure the leader of a cluster made for it. Raises StartupError where that does not start."""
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
    command = [str(Path(sys.executable).with_name("raftos")), *arguments]
    done = subprocess.run(command, check=False, capture_output=True, text=True, env=environment)
    if done.returncode:
        raise StartupError(f"cannot start the benchmark cluster: {done.stderr.strip()}")


async def _dry(target: Target, count: int, nodes: int) -> Figures:
    room = math.ceil(count / nodes) + 1
    async with acting(target, nodes, {"cpu": room * tasks.CORE}) as actors:
        async with connected(target, 30.0) as core:
            began_s = time.perf_counter()
            await submit(core, count, where=ACTING)
            await _until(lambda: sum(len(actor.ran) for actor in actors) == count)
        times = sorted(at_s - began_s for actor in actors for at_s in actor.ran.values())
        ending_s = time.perf_counter()
        await report(actors)
        ended_s = time.perf_counter() - ending_s
    return Figures(count, nodes, count / times[-1], count / ended_s, _ms(times, 0.5), _ms(times, 0.99), 0)


@asynccontextmanager
async def connected(target: Target, timeout_s: float) -> AsyncIterator[Core]:
    core = Core(target, timeout_s=timeout_s, attempt_timeout_s=5.0)
    try:
        yield core
    finally:
        await core.close()


@asynccontextmanager
async def acting(target: Target, nodes: int, capacity: dict[str, int]) -> AsyncIterator[list[Actor]]:
    """Machines that run nothing, each with a connection of its own, spread over the members."""
    at_once = asyncio.Semaphore(AT_ONCE)
    ends = target.endpoints
    turns = [msgspec.structs.replace(target, endpoints=ends[at:] + ends[:at]) for at in range(len(ends))]

    async def live(actor: Actor) -> None:
        async with at_once:
            while not actor.is_known:
                await _spoken(actor)
        while True:
            await _spoken(actor)

    async with AsyncExitStack() as stack:
        cores = [await stack.enter_async_context(connected(turn, 30.0)) for turn in turns]
        actors = [
            Actor(
                partial(cores[number % len(cores)].ask, PATIENT_SYNC),
                About(f"dry-{number}", version=version("raftos-cluster"), capacity=capacity, labels=ACTING),
                _begin,
            )
            for number in range(nodes)
        ]
        lives = [asyncio.create_task(live(actor)) for actor in actors]
        try:
            await _until(lambda: all(actor.is_known for actor in actors))
            yield actors
        finally:
            for life in lives:
                life.cancel()
            await asyncio.gather(*lives, return_exceptions=True)


async def _spoken(actor: Actor) -> None:
    if actor.is_silent:
        await asyncio.sleep(SILENCE_S)
        return
    try:
        await actor.speak()
    except Unavailable:
        await asyncio.sleep(SETTLE_S)


def _begin(_assigned: Assigned) -> Ended | None:
    """Let a task go on until all of them have begun."""


async def report(actors: Sequence[Actor]) -> None:
    """Have everything end, and return once that is noted."""
    at_once = asyncio.Semaphore(AT_ONCE * 4)

    async def end(actor: Actor) -> None:
        async with at_once:  # Beside the sync that waits.
            actor.end_all()
            while actor.held:
                await _spoken(actor)

    await asyncio.gather(*map(end, actors))


def real(run: Invocation, count: int) -> Figures:
    """Run `true` on the machines of a cluster."""
    return asyncio.run(_real(resolve(run.endpoints or None, run.context, None), count, run.timeout_s))


async def _real(target: Target, count: int, timeout_s: float) -> Figures:
    async with connected(target, timeout_s) as core:
        began_s = time.perf_counter()
        names = await submit(core, count)
        details = [await _ended(core, name) for name in names]
        took_s = time.perf_counter() - began_s
    failures = count - sum(detail.states.get("succeeded", 0) for detail in details if detail.states)
    return Figures(count, 0, 0.0, count / took_s, 0.0, 0.0, failures)


async def _ended(core: Core, name: str) -> tasks.TaskDetail:
    while True:
        show = tasks.Show(name)
        detail = await core.query(show, lambda raw: msgspec.msgpack.decode(raw, type=tasks.TaskDetail))
        if detail.state in {"succeeded", "failed", "cancelled"}:
            return detail
        await asyncio.sleep(SETTLE_S)


def in_words(figures: Figures) -> str:
    ended = f"{figures.tasks} tasks ended, {figures.ended_per_s:.0f} a second, {figures.failures} failed"
    if not figures.nodes:
        return ended
    return (
        f"{figures.assigned_per_s:.0f} a second reached one of {figures.nodes} machines, half of them within "
        f"{figures.p50_ms:.0f} ms, 99 % within {figures.p99_ms:.0f} ms\n{ended}"
    )


async def submit(core: Core, count: int, where: Mapping[str, str] = MappingProxyType({})) -> list[str]:
    """Submit arrays with so many tasks in all; their ids."""
    spec = tasks.Spec(("true",), where=dict(where))
    submits = [tasks.Submit(spec, count=min(PART, count - at)) for at in range(0, count, PART)]
    decode = msgspec.msgpack.Decoder(tasks.Submitted).decode
    answers = await asyncio.gather(*(core.command(submit, decode) for submit in submits))
    return [answer.id for answer in answers]


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - a thousand agents together have no event for it
        await asyncio.sleep(SETTLE_S)


def _ms(times: Sequence[float], share: float) -> float:
    return round(times[min(int(len(times) * share), len(times) - 1)] * 1000, 1)
