"""Sends the output of attempts with `--keep-logs` to the file store, while they run and when they end.

An attempt's end is reported once its output is stored, so that its node can then leave. A failed or slow
upload delays that report by at most `HOLD_S`, and never changes the outcome.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from functools import partial

import structlog

from raftos.agent.attempts import Allocation, attempt_of
from raftos.agent.heartbeats import Cluster
from raftos.agent.output import HEADER_BYTES, Piece
from raftos.agent.output_store import to_api_piece
from raftos.common.background import Jobs
from raftos.common.backoff import backoff
from raftos.errors import RaftosError, Unavailable
from raftos.rpc.machines import STORE_OUTPUT, StoreOutput

MIN_BACKOFF_S = 2.0
MAX_BACKOFF_S = 30.0
HOLD_S = 10.0
RETRY_FOR_S = 3_600.0
"""How long after an attempt's end its upload waits for an unavailable cluster."""
MAX_UPLOADS = 4
PART_BYTES = 512 * 1024

ReadPage = Callable[[str, int, int], list[Piece]]

_log = structlog.get_logger(__name__)


class OutputUploader:
    """`read(run, position, max_bytes)` blocks. `release(run)` lets the end of an attempt be reported."""

    def __init__(self, cluster: Cluster, read: ReadPage, jobs: Jobs, release: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._read = read
        self._jobs = jobs
        self._release = release
        self._slots = asyncio.Semaphore(MAX_UPLOADS)
        self._ends: dict[str, asyncio.Future[bool]] = {}
        """For each watched attempt: whether it has ended with output to store."""

    def watch(self, run: str, allocation: Allocation) -> None:
        """Start uploading an attempt's output, if it may have `--keep-logs`."""
        if run not in self._ends and (allocation.keeps_logs or allocation.logs_marker):
            end = self._ends[run] = asyncio.get_running_loop().create_future()
            self._jobs.start("output upload", partial(self._follow, run, allocation, end))

    def finish(self, run: str, allocation: Allocation, output_bytes: int) -> bool:
        """Store the rest of an attempt's output, and return whether its report must wait for `release`."""
        self.watch(run, allocation)
        if (end := self._ends.get(run)) is None or end.done():
            return False
        end.set_result(output_bytes > 0 and _is_wanted(allocation))
        if end.result():
            end.get_loop().call_later(HOLD_S, self._release, run)
        return end.result()

    async def _follow(self, run: str, allocation: Allocation, end: asyncio.Future[bool]) -> None:
        """Upload an attempt's output periodically while it runs, and the rest when it has ended."""
        position = 0
        pauses = backoff(MIN_BACKOFF_S, MAX_BACKOFF_S)
        try:
            while not (await asyncio.wait([end], timeout=next(pauses)))[0]:
                if _is_wanted(allocation):
                    position, _ = await self._upload(run, position, has_ended=False)
            until_s = time.monotonic() + RETRY_FOR_S
            pauses = backoff(MIN_BACKOFF_S, MAX_BACKOFF_S)
            while end.result() and time.monotonic() < until_s:
                position, may_retry = await self._upload(run, position, has_ended=True)
                if not may_retry:
                    break
                await asyncio.sleep(next(pauses))
        finally:
            self._ends.pop(run, None)
            self._release(run)

    async def _upload(self, run: str, position: int, *, has_ended: bool) -> tuple[int, bool]:
        """Send the output from `position`. Returns the next position, and whether an outage prevented it."""
        attempt = attempt_of(run)
        try:
            while True:
                async with self._slots:
                    found = await asyncio.to_thread(self._read, run, position, PART_BYTES)
                    is_full = sum(len(each.data) + HEADER_BYTES for each in found) >= PART_BYTES
                    if found or has_ended:
                        pieces = [*map(to_api_piece, found)]
                        is_last = has_ended and not is_full
                        part = StoreOutput(attempt.task, attempt.attempt, position, pieces, is_last)
                        position = (await self._cluster.ask(STORE_OUTPUT, part)).next
                if not is_full:
                    return position, False
        except (RaftosError, OSError) as error:
            _log.warning("cannot store task output", run=run, reason=str(error))
            return position, isinstance(error, Unavailable)


def _is_wanted(allocation: Allocation) -> bool:
    """Return whether an attempt's output must be copied to the file store."""
    return allocation.keeps_logs or os.path.lexists(allocation.logs_marker)
