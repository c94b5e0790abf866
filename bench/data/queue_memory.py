"""The memory of a full work queue's processes.

    python -m bench.data.queue_memory

Producers fill a queue. New processes then hold it, and make its snapshot. Consumers drain it. Each figure is
the peak resident memory of a new process, which is what a container's limit applies to.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import re
import tempfile
from collections.abc import Callable, Coroutine
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import uvloop

import raftos
from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos.client.replicated import replicator

ITEM = "x" * 48
"""With its quotes, 50 bytes of JSON."""
IN_FLIGHT = 250
PROCESSES = 2
LIMIT_MIB = 256

Role = Callable[[raftos.AsyncClient, Any, int], Coroutine[Any, Any, None]]


async def produce(_client: raftos.AsyncClient, queue: Any, items: int) -> None:
    for done in range(0, items, IN_FLIGHT):
        await asyncio.gather(*(queue.put(ITEM) for _ in range(min(IN_FLIGHT, items - done))))


async def hold(_client: raftos.AsyncClient, queue: Any, items: int) -> None:
    ready = (await queue.counts()).ready
    if ready < items:
        raise RuntimeError(f"the queue has only {ready} items")


async def make_snapshot(client: raftos.AsyncClient, queue: Any, _items: int) -> None:
    """Make the snapshot that precedes a command once the log is long."""
    with patch.object(replicator, "MIN_LOG_BYTES", 0), patch.object(replicator, "LOG_SHARE", 0):
        await queue.withdraw("no lease")
    [instance] = await client.replicated.list()
    if instance.snapshot != instance.last - 1:
        raise RuntimeError("the command made no snapshot")


async def consume(client: raftos.AsyncClient, queue: Any, items: int) -> None:
    stop = asyncio.Event()

    async def handle(_lease: object) -> None:
        pass

    async with asyncio.TaskGroup() as group:
        for _ in range(IN_FLIGHT):
            group.create_task(client.replicated.consume(queue, handle, stop=stop))
        while (await queue.counts()).acknowledged < items:  # noqa: ASYNC110 - `wait` would follow every record
            await asyncio.sleep(1)
        stop.set()


def peak_mib(role: Role, items: int) -> float:
    async def run() -> None:
        async with raftos.AsyncClient(timeout_s=60) as client:
            await role(client, await client.replicated.open("q", raftos.WorkQueueV2), items)

    uvloop.run(run())
    [peak_kib] = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text(encoding="ascii"))
    return int(peak_kib) / 1024


def highest_mib(role: Role, items: int, processes: int = 1) -> float:
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(processes, context, max_tasks_per_child=1) as pool:
        return max(pool.map(peak_mib, [role] * processes, [items] * processes))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--items", type=int, default=199_000)
    items_each = parse_when_idle(parser).items // PROCESSES
    items = items_each * PROCESSES
    with tempfile.TemporaryDirectory() as folder, closing(Raftos(Path(folder))) as cluster:
        cluster.cli("dev", "start", "--detach")
        os.environ["RAFTOS_HOME"] = folder
        print(
            f"producers: {highest_mib(produce, items_each, PROCESSES):.0f} MiB; target {LIMIT_MIB}",
            flush=True,
        )
        holding_mib = highest_mib(hold, items)
        snapshot_mib = highest_mib(make_snapshot, items)
        ratio = snapshot_mib / holding_mib
        print(f"snapshot and holding: {snapshot_mib:.0f} and {holding_mib:.0f} MiB, {ratio:.2f}; target 1.3")
        print(f"consumers: {highest_mib(consume, items, PROCESSES):.0f} MiB; target {LIMIT_MIB}")


if __name__ == "__main__":
    main()
