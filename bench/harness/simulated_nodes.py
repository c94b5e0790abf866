"""Scheduler benchmarks with simulated nodes, run in a separate process.

`python -m bench.harness.simulated_nodes OPERATION` takes one of:

    latency     submit-to-assigned latency and `kv.put`, both at 300 per second
    lost        time from a node being marked down to its tasks running elsewhere
    stay        run 100 nodes until stdin is closed
    idle        the leader's cost of 1,000 idle nodes

Uses the cluster in `RAFTOS_HOME`, and prints the result as one JSON object.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import sys
import time
from collections.abc import Awaitable, Callable, Iterable

import msgspec
import psutil

from bench.harness.client import VALUE, key, load_of
from bench.harness.figures import Load
from raftos import AsyncClient
from raftos.client.contexts import resolve
from raftos_cli.bench.fake_agents import Actor
from raftos_cli.bench.tasks import ACTING, acting
from tests.waiting import until

RATE = 300
MACHINES = 10
CAPACITY = {"cpu": 100_000_000}
TASKS_PER_NODE = 50
LIMIT_S = 30.0


class Lost(msgspec.Struct, frozen=True):
    """Milliseconds from a node being marked down until the last of its `tasks` runs on another node."""

    ms: float
    tasks: int


class Idle(msgspec.Struct, frozen=True):
    """The leader's CPU usage as a percentage of one core, and the number of entries added to the log."""

    cpu_percent: float
    entries: int


async def paced(call: Callable[[int], Awaitable[object]], seconds: float) -> Load:
    """Run an open-loop load: start `RATE` calls per second without waiting for earlier ones."""
    times: list[float] = []

    async def one(number: int) -> None:
        began_s = time.perf_counter()
        await call(number)
        times.append(time.perf_counter() - began_s)

    began_s = time.perf_counter()
    calls = []
    for number in range(int(RATE * seconds)):
        await asyncio.sleep(began_s + number / RATE - time.perf_counter())
        calls.append(asyncio.create_task(one(number)))
    await asyncio.gather(*calls)
    return load_of(times, time.perf_counter() - began_s)


async def latency(client: AsyncClient, actors: list[Actor], seconds: float) -> dict[str, Load]:
    began: dict[str, float] = {}

    async def put(number: int) -> None:
        await client.kv.put(key(number % 1_000), VALUE)

    async def submit(_number: int) -> None:
        began_s = time.perf_counter()
        began[(await client.tasks.submit(["true"], where=ACTING)).id] = began_s

    assigned: dict[str, float] = {}

    connected = asyncio.Event()

    async def watch() -> None:
        async with client.events(["tasks.assigned"]) as events:
            connected.set()
            async for event in events:
                assigned.update(dict.fromkeys(event.fields["tasks"], time.perf_counter()))

    await put(0)
    puts = await paced(put, seconds)
    watching = asyncio.create_task(watch())
    await asyncio.wait_for(connected.wait(), LIMIT_S)
    submits = await paced(submit, seconds)
    await until(lambda: began.keys() <= {task for task, _ in start_times(actors)} & assigned.keys())
    watching.cancel()
    delivered = [at_s - began[task] for (task, _), at_s in start_times(actors).items() if task in began]
    placed = [assigned[task] - at_s for task, at_s in began.items()]
    return {
        "put": puts,
        "submitted": submits,
        "assigned": load_of(placed, seconds),
        "told": load_of(delivered, seconds),
    }


def start_times(actors: Iterable[Actor]) -> dict[tuple[str, int], float]:
    """Return the start time of every attempt on the simulated nodes, including those of earlier runs."""
    return {attempt: at_s for actor in actors for attempt, at_s in actor.ran.items()}


async def measure_node_loss(client: AsyncClient, actors: list[Actor]) -> Lost:
    array = await client.tasks.submit(["sleep", "60"], where=ACTING, count=TASKS_PER_NODE * len(actors))
    tasks = {f"{array.id}.{number}" for number in range(1, array.count + 1)}
    await until(lambda: tasks <= {task for task, _ in start_times(actors)})
    gone = actors[0]
    others = actors[1:]
    async with client.events(["agents"]) as events:
        gone.is_silent = True
        async for event in events:
            if event.type == "agents.marked" and event.fields["state"] == "down":
                break
        down_s = time.perf_counter()
    again = {(task, attempt + 1) for task, attempt in gone.ran if task in tasks}
    await until(lambda: again <= start_times(others).keys())
    last_s = max(start_times(others)[attempt] for attempt in again)
    return Lost((last_s - down_s) * 1000, len(again))


async def idle(client: AsyncClient, pid: int, seconds: float) -> Idle:
    """Measure the leader's CPU usage and log growth, after a pause for the registrations to settle."""
    await asyncio.sleep(3)
    before = await client.status()
    process = psutil.Process(pid)
    process.cpu_percent()
    await asyncio.sleep(seconds)
    percent = process.cpu_percent()
    return Idle(percent, (await client.status()).commit_index - before.commit_index)


async def run(arguments: argparse.Namespace) -> object:
    machines = {"stay": 100, "idle": 1_000}.get(arguments.op, MACHINES)
    async with acting(resolve(None, None, None), machines, CAPACITY) as actors, AsyncClient() as client:
        match arguments.op:
            case "latency":
                return await latency(client, actors, arguments.seconds)
            case "lost":
                return await measure_node_loss(client, actors)
            case "idle":
                return await idle(client, arguments.pid, arguments.seconds)
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)
        return None


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("op", choices=["latency", "lost", "stay", "idle"])
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--pid", type=int, help="the leader's, for `idle`")
    arguments = parser.parse_args()
    # A thousand simulated nodes hold many live objects, so collecting them only wastes time.
    gc.disable()
    found = asyncio.run(run(arguments))
    if found is not None:
        print(msgspec.json.encode(found).decode(), flush=True)


if __name__ == "__main__":
    main()
