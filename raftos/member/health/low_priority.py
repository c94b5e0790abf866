"""Runs a long read of the state on a thread that yields the CPU and does not delay the process's exit."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import TypeVar, TypeVarTuple

LOWEST_PRIORITY = 19

Arguments = TypeVarTuple("Arguments")
Result = TypeVar("Result")


def run_in_background(
    function: Callable[[*Arguments], Result], *arguments: *Arguments
) -> asyncio.Future[Result]:
    """A large table takes minutes, and Python would wait for an executor's threads when it exits."""
    future: Future[Result] = Future()

    def run() -> None:
        with suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), LOWEST_PRIORITY)
        try:
            future.set_result(function(*arguments))
        except BaseException as error:  # noqa: BLE001 - raised where the result is awaited
            future.set_exception(error)

    future.set_running_or_notify_cancel()
    threading.Thread(target=run, name="scan", daemon=True).start()
    return asyncio.wrap_future(future)
