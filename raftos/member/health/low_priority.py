"""Runs long reads of the state on threads that yield the CPU and do not delay the process's exit."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import TypeVar, TypeVarTuple

NICENESS = 10
"""Not the lowest priority: on a busy host, the thread would be descheduled for long with the GIL held."""
PACED_S = 120.0
"""A read rests only during this time, because the write-ahead log grows until the read ends."""
REST_SHARE = 29
"""While the member serves writes, a paced thread rests this many times as long as it has worked."""
SLICE_S, LOAD_REST_SHARE, IDLE_LOAD = 0.005, 20, 0.05
MAX_SNAPSHOT_REST_S = 8.0
"""Less than the 10 s for which every version waits for a peer's digest."""

Arguments = TypeVarTuple("Arguments")
Result = TypeVar("Result")


def run_in_background(
    function: Callable[[*Arguments], Result], *arguments: *Arguments
) -> asyncio.Future[Result]:
    """A large table takes minutes, and Python would wait for an executor's threads when it exits."""
    future: Future[Result] = Future()

    def run() -> None:
        with suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), NICENESS)
        try:
            future.set_result(function(*arguments))
        except BaseException as error:  # noqa: BLE001 - raised where the result is awaited
            future.set_exception(error)

    future.set_running_or_notify_cancel()
    threading.Thread(target=run, name="scan", daemon=True).start()
    return asyncio.wrap_future(future)


class Pacer:
    """Called between the steps of a long read, on its thread. `position` changes while the member is busy."""

    def __init__(self, position: Callable[[], int]) -> None:
        self.cancelled = threading.Event()
        self._position = position
        self._seen = position()
        self._worked_s = 0.0
        self._paced_until_s = time.monotonic() + PACED_S

    def __call__(self) -> None:
        """Raises InterruptedError once cancelled."""
        position, self._seen = self._seen, self._position()
        should_rest = position != self._seen and time.monotonic() < self._paced_until_s
        rest_s = REST_SHARE * (time.thread_time() - self._worked_s) if should_rest else 0.0
        if self.cancelled.wait(min(rest_s, PACED_S)):
            raise InterruptedError("the read was cancelled")
        self._worked_s = time.thread_time()


class SnapshotPacer:
    """Called between the steps of a copy or its digest, which then rests more the busier the event loop is.

    Create it on the event loop, and call it on one thread.
    """

    def __init__(self, cancelled: threading.Event, *, may_rest: bool = True) -> None:
        self._cancelled = cancelled
        self._loop_clock = time.pthread_getcpuclockid(threading.get_ident())
        self._rest_left_s = MAX_SNAPSHOT_REST_S if may_rest else 0.0
        self._seen_s, self._loop_s = time.monotonic(), time.clock_gettime(self._loop_clock)
        self._worked_s: float | None = None

    def __call__(self) -> None:
        """Raises InterruptedError once cancelled."""
        if self._cancelled.wait(self._rest_s()):
            raise InterruptedError("the member is stopping")

    def _rest_s(self) -> float:
        worked_s = time.thread_time()
        if self._worked_s is None:
            self._worked_s = worked_s
        if (slice_s := worked_s - self._worked_s) < SLICE_S:
            return 0.0
        now_s, loop_s = time.monotonic(), time.clock_gettime(self._loop_clock)
        load = (loop_s - self._loop_s) / max(now_s - self._seen_s, slice_s)
        self._seen_s, self._loop_s, self._worked_s = now_s, loop_s, worked_s
        rest_s = min(
            self._rest_left_s, LOAD_REST_SHARE * min(slice_s, 4 * SLICE_S) * max(0.0, load - IDLE_LOAD)
        )
        self._rest_left_s -= rest_s
        return rest_s
