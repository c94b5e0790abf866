"""The threads in which replicas work.

They are apart from the event loop's executor, which the application may fill. They are daemon threads,
because Python waits at exit for those of a ThreadPoolExecutor, and a user's method may never end.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

from raftos.client import at_fork, greenlets

IDLE_S = 1.0
"""After this time without a job, a thread exits."""

Value = TypeVar("Value")
Inbox = SimpleQueue[tuple[Future[Any], Callable[[], Any]]]


class DaemonPool:
    """Starts every job immediately, so that no instance delays another. Each instance limits its own jobs."""

    THREAD_NAME = "raftos-replica"

    def __init__(self) -> None:
        self._reset()
        at_fork.register(self, DaemonPool._reset)

    def _reset(self) -> None:
        self._idle: list[Inbox] = []

    def submit(self, job: Callable[[], Value]) -> Future[Value]:
        future = Future[Value]()
        try:
            inbox = self._reserve_thread()
        except RuntimeError:  # From Python 3.12, no thread starts while the interpreter exits.
            _run(future, job)
        else:
            inbox.put((future, job))
        return future

    def _reserve_thread(self) -> Inbox:
        with suppress(IndexError):
            return self._idle.pop()
        greenlets.check_loop_runs_threads()
        inbox: Inbox = greenlets.new_queue()
        threading.Thread(target=self._serve, args=(inbox,), name=self.THREAD_NAME, daemon=True).start()
        return inbox

    def _serve(self, inbox: Inbox) -> None:
        while True:
            try:
                _run(*inbox.get(timeout=IDLE_S))
            except Empty:
                with suppress(ValueError):  # A caller has just reserved this thread.
                    self._idle.remove(inbox)
                    return
            else:
                self._idle.append(inbox)


def _run(future: Future[Value], job: Callable[[], Value]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(job())
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            future.set_exception(error)


_pool = DaemonPool()


def in_thread(function: Callable[..., Value], *args: Any) -> asyncio.Future[Value]:
    """Start a function like `asyncio.to_thread`, but in a daemon thread."""
    context = contextvars.copy_context()
    return asyncio.wrap_future(_pool.submit(lambda: context.run(function, *args)))
