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

Arguments = TypeVarTuple("Arguments")
Result = TypeVar("Result")


def run_in_background(
    function: Callable[[*Arguments], Result], *arguments: *Arguments
) -> asyncio.Future[Result]:
    """Run a function on a new daemon thread of low priority, and return its future.

    A large table takes minutes, and Python would wait for an executor's threads when it exits.
    """
    return asyncio.wrap_future(start_thread(lambda: function(*arguments), is_low_priority=True))


def start_thread(function: Callable[[], Result], *, is_low_priority: bool) -> Future[Result]:
    """Run a function on a new daemon thread. It may be called on any thread."""
    future: Future[Result] = Future()

    def run() -> None:
        if is_low_priority:
            with suppress(OSError):
                os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), NICENESS)
        try:
            future.set_result(function())
        except BaseException as error:  # noqa: BLE001 - raised where the result is awaited
            future.set_exception(error)

    future.set_running_or_notify_cancel()
    threading.Thread(target=run, name="scan", daemon=True).start()
    return future


class Pacer:
    """Slows a long read down while the member is busy.

    Called between the steps of a long read, on its thread. `position` changes while the member is busy.
    """

    def __init__(self, position: Callable[[], int]) -> None:
        self.cancelled = threading.Event()
        self._position = position
        self._seen = position()
        self._worked_s = 0.0
        self._paced_until_s = time.monotonic() + PACED_S

    def __call__(self) -> None:
        """Rest in proportion to the work since the last call. Raises InterruptedError once cancelled."""
        position, self._seen = self._seen, self._position()
        should_rest = position != self._seen and time.monotonic() < self._paced_until_s
        rest_s = REST_SHARE * (time.thread_time() - self._worked_s) if should_rest else 0.0
        if self.cancelled.wait(min(rest_s, PACED_S)):
            raise InterruptedError("the read was cancelled")
        self._worked_s = time.thread_time()
