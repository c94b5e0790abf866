"""Measures a filled cluster in about 15 seconds, and then kills and restarts its leader."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import time
from collections.abc import Awaitable, Sequence
from typing import NamedTuple
from urllib.request import Request, urlopen

import psutil

from bench.envelope.kinds import Kind
from bench.envelope.stage import TIMEOUT_S, Stage
from bench.harness.figures import footprint, percentile
from tests.waiting import until

SETTLE_S = 3.0
IDLE_S = 3.0
LIGHT_S = 8.0
BUSY_PERCENT = 25
BUSY_BYTES = 8 << 20
MAX_BUSY_S = 300
_LAG = re.compile(r'^raftos_loop_lag_seconds_bucket\{le="(.+)"\} (.+)$', re.MULTILINE)


class Figures(NamedTuple):
    idle_percent: float
    p99_ms: float
    memory_mib: float
    pause_ms: float
    metrics_ms: float
    listing_ms: float
    failover_ms: float
    elections: int
    lost_tasks: int
    lost_locks: int


async def timed_ms(call: Awaitable[object]) -> float:
    began_s = time.perf_counter()
    await call
    return 1000 * (time.perf_counter() - began_s)


def disk_bytes() -> int:
    counters = psutil.disk_io_counters()
    return counters.read_bytes + counters.write_bytes if counters else 0


class Meter:
    """Pauses, elections and losses count from the start of the cluster, so they include filling it."""

    def __init__(self, stage: Stage, term: int) -> None:
        self._stage = stage
        self._term = term
        self._headers = {"Authorization": f"Bearer {stage.cluster.cli('token', 'show').strip()}"}

    def _scrape(self, endpoint: str) -> str:
        with urlopen(Request(f"{endpoint}/metrics", headers=self._headers), timeout=TIMEOUT_S) as response:
            return str(response.read().decode())

    def _longest_pause_ms(self, endpoint: str) -> float:
        """The upper bound of the highest bucket in use."""
        buckets = _LAG.findall(self._scrape(endpoint))
        return 1000 * next(float(bound) for bound, count in buckets if count == buckets[-1][1])

    async def _light_p99_ms(self) -> float:
        times = []
        end_s = time.monotonic() + LIGHT_S
        while time.monotonic() < end_s:
            times.append(await timed_ms(self._stage.admin.kv.put("first", b"x")))
            await asyncio.sleep(0.005)
        return percentile(times, 99)

    async def _run_task(self) -> None:
        tasks = self._stage.admin.tasks
        task = await tasks.submit(["true"], where={"node": "agent-0"})
        await tasks.wait(task.id, timeout_s=TIMEOUT_S)

    def _wait_until_quiet(self) -> None:
        """Let the members finish a snapshot, or the loading of a queue."""
        pids = self._stage.cluster.pids()
        end_s = time.monotonic() + MAX_BUSY_S
        while time.monotonic() < end_s:
            before_bytes = disk_bytes()
            percent = footprint(pids, 2).cpu_percent
            if percent < BUSY_PERCENT and disk_bytes() - before_bytes < BUSY_BYTES:
                return

    async def _restart(self, number: int) -> None:
        async def has_returned() -> bool:
            nodes = (await self._stage.admin.status()).nodes
            return all(node.applied_index for node in nodes if node.role != "agent")

        await asyncio.to_thread(self._stage.cluster.cli, "dev", "restart", str(number))
        await until(has_returned, TIMEOUT_S, poll_s=0.1)

    async def measure(self, kinds: Sequence[Kind]) -> Figures:
        stage = self._stage
        cluster = self._stage.cluster
        settle_s = max((kind.settle_s for kind in kinds), default=SETTLE_S)
        await asyncio.gather(asyncio.to_thread(self._wait_until_quiet), asyncio.sleep(settle_s))
        leader, *_ = await asyncio.to_thread(cluster.nodes)
        idle = await asyncio.to_thread(footprint, [leader.pid], IDLE_S)
        p99_ms = await self._light_p99_ms()
        metrics_ms = await timed_ms(asyncio.to_thread(self._scrape, leader.endpoint))
        listing_ms = max([await timed_ms(kind.listing(stage)) for kind in kinds], default=0)
        pause_ms = await asyncio.to_thread(self._longest_pause_ms, leader.endpoint)
        elections = (await stage.admin.status()).term - self._term
        os.kill(leader.pid, signal.SIGKILL)
        failover_ms = await timed_ms(stage.admin.kv.put("first", b"x"))
        self._term = (await stage.admin.status()).term - elections  # The kill's election does not count.
        failover_ms += await timed_ms(self._run_task())
        await self._restart(leader.number)
        await asyncio.to_thread(self._wait_until_quiet)
        harm = (await stage.admin.status()).term - self._term, await stage.lost_tasks(), stage.is_lock_lost()
        return Figures(
            idle.cpu_percent, p99_ms, idle.rss_mib, pause_ms, metrics_ms, listing_ms, failover_ms, *harm
        )
