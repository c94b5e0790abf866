"""Runs snapshot jobs in order on a thread, and returns their results to the event loop.

Copying, compressing and verifying a large state takes seconds of CPU time, during which SQLite and lz4
release the GIL. The thread has the batch scheduling policy: it does not preempt the event loop when it wakes,
but keeps its share of the CPU. At a lower priority, it could starve while holding the GIL (see
docs/decisions/disks.md).
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from raftos.errors import NotReady, RaftosError
from raftos.state.machine import CannotApply


def _use_batch_policy() -> None:
    """On Linux, this affects only the calling thread."""
    with suppress(OSError):  # A sandbox may forbid it.
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


class Worker:
    """Runs jobs in order on one thread. Unexpected exceptions, but not disk errors, go to `failed`."""

    def __init__(self, failed: Callable[[Exception], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._failed = failed
        self._thread = ThreadPoolExecutor(1, "raftos-snapshots", _use_batch_policy)
        self._stopped = False

    def work(self, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        """Run `job` on the thread, then call `done` on the event loop with its result or RaftosError."""
        if not self._stopped:
            self._thread.submit(job).add_done_callback(lambda ended: self._schedule_delivery(ended, done))

    def _schedule_delivery(self, future: Future[Any], done: Callable[[Any], None]) -> None:
        if not future.cancelled():
            with suppress(RuntimeError):  # The event loop is already closed.
                self._loop.call_soon_threadsafe(self._deliver, future, done)

    def _deliver(self, future: Future[Any], done: Callable[[Any], None]) -> None:
        """Call `done` with a job's result or error, on the event loop."""
        if self._stopped:
            return
        failure = future.exception()
        if isinstance(failure, CannotApply | OSError):
            failure = NotReady(str(failure))
        try:
            done(failure if isinstance(failure, RaftosError) else future.result())
        except Exception as bug:  # noqa: BLE001 - `failed` logs any bug and stops the member
            self._failed(bug)

    async def stop(self) -> None:
        """Wait for the running job and cancel the queued ones. No further `done` callbacks are made."""
        self._stopped = True
        await self._loop.run_in_executor(None, lambda: self._thread.shutdown(cancel_futures=True))
