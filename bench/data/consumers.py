"""The consumer loop of a work queue, against JetStream that syncs: `tox -e bench -- --only consumers`.

Each consumer is a process that takes one item at a time from a full queue, at the leader.
All of them were idle before, as real ones have been.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import uvloop

from bench.claims import compare_rates
from bench.data.jetstream import SETTINGS, create_stream, jetstream_at, nats_servers, nats_url
from bench.data.workers import PROCESSES
from bench.harness.figures import Row
from bench.harness.team import TeamRaftos
from bench.harness.worker import QUEUE, STREAM, Order
from bench.harness.worker_pool import WorkerPool
from raftos import AsyncClient, Client, WorkQueueV2

ITEMS = 15_000
FILL_STEP = 250
TEXT = "x" * 200
IDLE_CONSUMERS = 32
SINGLE_ITEMS = 20
SINGLE_PAUSE_S = 0.3
SETTLE_S = 3.0


async def fill(leader: str, token: str, port: int) -> None:
    """Top up both queues."""
    async with AsyncClient([leader], token=token) as client, jetstream_at(port) as peer:
        queue = await client.replicated.open(QUEUE, WorkQueueV2)
        while (await queue.counts()).ready < ITEMS:
            await asyncio.gather(*(queue.put(TEXT) for _ in range(FILL_STEP)))
        await peer.add_consumer(STREAM, durable_name="workers", ack_policy="explicit")
        while (await peer.stream_info(STREAM)).state.messages < ITEMS:
            await asyncio.gather(*(peer.publish(STREAM, TEXT.encode()) for _ in range(FILL_STEP)))


def records_per_item(pool: WorkerPool, leader: str, token: str) -> float:
    """Put single items while all consumers are idle, and count the records that each causes."""
    pool.run(Order("consume", leader, 0, 0), IDLE_CONSUMERS)
    until_s = time.time() + 2 * SETTLE_S + SINGLE_ITEMS * SINGLE_PAUSE_S
    with Client([leader], token=token) as client, ThreadPoolExecutor() as threads:
        consuming = threads.submit(pool.run, Order("consume", leader, until_s, 0), IDLE_CONSUMERS)
        queue = client.replicated.open(QUEUE, WorkQueueV2)
        time.sleep(SETTLE_S)
        [before] = client.replicated.list()
        for _ in range(SINGLE_ITEMS):
            queue.put(TEXT)
            time.sleep(SINGLE_PAUSE_S)
        [after] = client.replicated.list()
        return (after.last - before.last) / len(consuming.result())


def rows(fresh: Callable[[], Path], rounds: int, seconds: float) -> Iterator[Row]:
    with (
        closing(TeamRaftos(fresh())) as ours,
        nats_servers(fresh(), SETTINGS["JetStream that syncs"]) as any_port,
    ):
        ours.start()
        leader = ours.nodes()[0].endpoint
        token = ours.cli("token", "show").strip()
        port = uvloop.run(create_stream(any_port, STREAM, [STREAM], "workqueue"))
        with closing(WorkerPool(ours, IDLE_CONSUMERS)) as pool:
            records = records_per_item(pool, leader, token)
            yield Row(
                f"records for each item, {IDLE_CONSUMERS} idle consumers", records, "", wanted=5, at_most=True
            )
            for count in PROCESSES:
                our_loads = []
                peer_loads = []
                for _ in range(rounds):
                    uvloop.run(fill(leader, token, port))
                    our_loads.append(pool.load("consume", leader, count, seconds))
                    peer_loads.append(pool.load("jetstream", nats_url(port), count, seconds))
                yield compare_rates(f"queue items, {count} consuming", our_loads, peer_loads)
