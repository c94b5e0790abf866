"""Replicated classes in three processes, against PySyncObj and against their own smaller cases.

    python -m bench.data.replicated

One process writes, and two follow. PySyncObj has a journal file, but does not sync it. It runs with its
defaults, and with its settings for low latency. Figures of raftos are means over whole snapshot cycles.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import multiprocessing
import os
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pysyncobj
import uvloop

import raftos
from bench.claims import compare
from bench.harness.figures import line, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from tests.ports import free_port

IN_FLIGHT = 256
SECONDS = 2.0
WRITERS = 4
CLAIMS = {"replicated calls, against PySyncObj": "calls/s", "one replicated call, against PySyncObj": "ms"}
LOW_LATENCY = {"appendEntriesUseBatch": False, "autoTickPeriod": 0.005}
PROCESSES = multiprocessing.get_context("spawn")

Call = Callable[[], Awaitable[object]]


class Counter(raftos.Replicated):
    total: int = 0

    @raftos.command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total


class PeerCounter(pysyncobj.SyncObj):  # type: ignore[misc]
    total = 0

    @pysyncobj.replicated  # type: ignore[untyped-decorator]
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total


async def rate(call: Call, in_flight: int, until: Awaitable[object]) -> float:
    """Calls a second, until `until` has ended."""
    calls = 0
    ended = asyncio.ensure_future(until)

    async def work() -> None:
        nonlocal calls
        while not ended.done():
            await call()
            calls += 1

    began_s = time.perf_counter()
    await asyncio.gather(*(work() for _ in range(in_flight)))
    return calls / (time.perf_counter() - began_s)


async def cycle_rate(client: raftos.AsyncClient, name: str, handle: Any, call: Call, in_flight: int) -> float:
    """Calls a second, from one snapshot to the first one after `SECONDS`."""

    async def newest() -> int:
        return (await client.replicated.list(name))[0].snapshot

    async def cycles() -> None:
        await asyncio.sleep(SECONDS)
        before = await newest()
        while await newest() == before:  # noqa: ASYNC110 - a snapshot has no event
            await asyncio.sleep(0.1)

    await client.replicated.snapshot(handle)
    return await rate(call, in_flight, cycles())


async def repeat(call: Call, count: int) -> None:
    async def work() -> None:
        for _ in range(count // 1000):
            await call()

    await asyncio.gather(*(work() for _ in range(1000)))


@contextmanager
def running(*targets: Callable[[], None]) -> Iterator[None]:
    processes = [PROCESSES.Process(target=target) for target in targets]
    for process in processes:
        process.start()
    try:
        yield
    finally:
        for process in processes:
            process.kill()
            process.join()


def follow(ready: Any) -> None:
    client = raftos.Client()
    counter = client.replicated.open("counter", Counter)
    client.replicated.wait(counter, timeout_s=0)
    ready.put(True)
    time.sleep(3600)


async def measure_calls() -> dict[str, float]:
    ready = PROCESSES.Queue()
    async with raftos.AsyncClient() as client:
        counter = await client.replicated.open("counter", Counter)
        measure = partial(cycle_rate, client, "counter", counter, partial(counter.add, 1))
        with running(*[partial(follow, ready)] * 2):
            for _ in range(2):
                ready.get(timeout=60)
            return {
                "kv.put, ms": 1000
                / await rate(partial(client.kv.put, "key", b"1"), 1, asyncio.sleep(SECONDS)),
                "raftos, ms": 1000 / await measure(1),
                "raftos, calls/s": await measure(IN_FLIGHT),
            }


def run_peer(own: str, addresses: list[str], folder: str, settings: dict[str, Any], results: Any) -> None:
    """Run one of PySyncObj's processes. The leader measures."""
    logging.disable()
    files = {"journalFile": f"{folder}/{own}.journal", "fullDumpFile": f"{folder}/{own}.dump"}
    counter = PeerCounter(own, set(addresses) - {own}, pysyncobj.SyncObjConf(**files, **settings))
    while not (counter.isReady() and counter.getStatus()["leader"] == counter.selfNode):
        time.sleep(0.5)

    def add() -> asyncio.Future[int]:
        result = asyncio.get_running_loop().create_future()
        counter.add(
            1, callback=lambda total, _: result.get_loop().call_soon_threadsafe(result.set_result, total)
        )
        return result

    results.put([uvloop.run(rate(add, in_flight, asyncio.sleep(SECONDS))) for in_flight in (1, IN_FLIGHT)])


def measure_peer(name: str, settings: dict[str, Any]) -> dict[str, float]:
    results = PROCESSES.Queue()
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    with (
        tempfile.TemporaryDirectory() as folder,
        running(*(partial(run_peer, own, addresses, folder, settings, results) for own in addresses)),
    ):
        single, concurrent = results.get(timeout=60)
    return {f"{name}, ms": 1000 / single, f"{name}, calls/s": concurrent}


def write_blocking(start_s: float) -> float:
    with raftos.Client() as client:
        counter = client.replicated.open("counter", Counter)
        time.sleep(max(0, start_s - time.time()))
        calls = 0
        while time.time() < start_s + 2 * SECONDS:
            counter.add(1)
            calls += 1
    return calls / (2 * SECONDS)


async def compare_opening() -> float:
    """Open both instances in turns, at many points of their snapshot cycles."""
    async with raftos.AsyncClient(timeout_s=60) as client:
        adds = {}
        for count in (100_000, 1_000_000):
            counter = await client.replicated.open(str(count), Counter)
            adds[str(count)] = partial(counter.add, 1)
            await repeat(adds[str(count)], count)
        spent_s = dict.fromkeys(adds, 0.0)
        for name in [*adds] * 60:
            await repeat(adds[name], 1000)
            async with raftos.AsyncClient() as other:
                began_s = time.perf_counter()
                await other.replicated.open(name, Counter)
                spent_s[name] += time.perf_counter() - began_s
    return spent_s["1000000"] / spent_s["100000"]


async def queue_operation_us(items: int) -> float:
    async with raftos.AsyncClient(timeout_s=60) as client:
        queue = await client.replicated.open(f"queue-{items}", raftos.WorkQueue)
        await repeat(partial(queue.put, "an item"), items)

        async def three_operations() -> None:
            await queue.put("an item")
            await queue.ack((await queue.take()).id)

        return 1e6 / 3 / await cycle_rate(client, f"queue-{items}", queue, three_operations, IN_FLIGHT)


def report(name: str, values: list[float]) -> None:
    print(f"{name}: {statistics.median(values):,.2f} ({min(values):,.2f} to {max(values):,.2f})", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    count = parse_when_idle(parser).rounds
    with tempfile.TemporaryDirectory() as folder, closing(Raftos(Path(folder))) as cluster:
        cluster.cli("dev", "start", "--detach")
        os.environ["RAFTOS_HOME"] = folder
        rounds = [
            uvloop.run(measure_calls())
            | measure_peer("PySyncObj", {})
            | measure_peer("low latency", LOW_LATENCY)
            for _ in range(count)
        ]
        for figures in rounds:
            faster = max(figures["PySyncObj, calls/s"], figures["low latency, calls/s"])
            figures["rate against PySyncObj, target 3"] = figures["raftos, calls/s"] / faster
            figures["time against kv.put, target 3"] = figures["raftos, ms"] / figures["kv.put, ms"]
        for name in rounds[0]:
            report(name, [figures[name] for figures in rounds])
        for claim, unit in CLAIMS.items():
            ours = [figures[f"raftos, {unit}"] for figures in rounds]
            peer = [figures[f"low latency, {unit}"] for figures in rounds]
            print(line(compare(claim, ours, unit, peer, f"PySyncObj {version('pysyncobj')}")))
        with ProcessPoolExecutor(WRITERS, PROCESSES) as pool:
            print(
                f"four blocking writers: {sum(pool.map(write_blocking, [time.time() + 5] * WRITERS)):,.0f}/s"
            )
        small = uvloop.run(queue_operation_us(10_000))
        large = uvloop.run(queue_operation_us(100_000))
        print(f"queue operation, 100,000 against 10,000 items: {large:.0f} and {small:.0f} µs; target 1.5 x")
        print(f"opening, 1,000,000 against 100,000 commands: {uvloop.run(compare_opening()):.2f}; target 1.3")


if __name__ == "__main__":
    main()
