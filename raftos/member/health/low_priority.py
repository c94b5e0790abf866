"""Runs long reads of the state on threads that yield the CPU and do not delay the process's exit."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import TypeVar, TypeVarTuple

NICENESS = 10
"""Not the lowest priority: on a busy host, the thread would be descheduled for long with the GIL held."""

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
