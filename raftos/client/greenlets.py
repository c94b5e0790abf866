"""Adapts the client's threads to what gevent has patched, and rejects eventlet's.

The client imports this module together with `threading`. It imports nothing of gevent before a patch.
"""

from __future__ import annotations

import asyncio
import queue
import sys
from concurrent.futures import ThreadPoolExecutor, thread
from typing import Any

from raftos.client import at_fork
from raftos.errors import InvalidInput


def has_greenlet_threads() -> bool:
    """Whether gevent has patched `threading`."""
    is_patched = getattr(sys.modules.get("gevent.monkey"), "is_module_patched", None)
    return bool(is_patched and is_patched("threading"))


_HAD_GREENLET_THREADS = has_greenlet_threads()


def is_patched_late() -> bool:
    """Whether the client has imported the queues of real threads, which would block all greenlets."""
    return not _HAD_GREENLET_THREADS and has_greenlet_threads()


def check_patch_order() -> None:
    """Raise InvalidInput if a thread that starts now would hang."""
    if is_patched_late():
        raise InvalidInput(
            "gevent patched `threading` after raftos was imported, so this call would hang; patch first: "
            "begin the program, or gunicorn's configuration file, with "
            "`from gevent import monkey; monkey.patch_all()`"
        )


def check_loop_runs_threads() -> None:
    """Like `check_patch_order`, but accept a running loop that waits in gevent's hub, where greenlets run."""
    selector = getattr(asyncio.get_running_loop(), "_selector", None)
    if type(selector).__module__ != "gevent.selectors":
        check_patch_order()


def check_not_in_gevent_pool() -> None:
    """Raise InvalidInput if a thread that starts now would be a greenlet of a worker in gevent's pool.

    An idle worker runs no greenlets, so later calls would hang, and leases would not be renewed.
    """
    if not has_greenlet_threads():
        return
    greenlet = sys.modules["greenlet"].getcurrent()
    while greenlet is not None:
        if type(greenlet).__module__ == "gevent.threadpool":
            raise InvalidInput(
                "a client cannot start in gevent's pool of real threads, because later calls would hang; "
                "make its first call, such as `client.status()`, outside the pool"
            )
        greenlet = greenlet.parent


def new_queue() -> queue.SimpleQueue[Any]:
    """Create a queue that suits the kind of threads, since gevent can patch either without the other."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None:
        return queue.SimpleQueue()
    if has_greenlet_threads():
        from gevent.queue import SimpleQueue as GreenletQueue

        cooperative: queue.SimpleQueue[Any] = GreenletQueue()
        return cooperative
    original: type[queue.SimpleQueue[Any]] = monkey.get_original("queue", "SimpleQueue")
    return original()


class ThreadPool(ThreadPoolExecutor):
    """Works with any patch. `submit` raises InvalidInput if it would need a thread that hangs."""

    def __init__(self, max_workers: int | None = None, thread_name_prefix: str = "") -> None:
        super().__init__(max_workers, thread_name_prefix)
        self._work_queue = new_queue()
        if has_greenlet_threads():
            at_fork.register(self, ThreadPool._forked)

    def _forked(self) -> None:
        """Keep Python from waking the parent's greenlets at the child's exit, where they raise KeyError."""
        for each in self._threads:
            thread._threads_queues.pop(each, None)  # type: ignore[attr-defined] # noqa: SLF001

    def _adjust_thread_count(self) -> None:
        if self._threads and is_patched_late():
            return  # The real threads from before the patch take the work.
        check_patch_order()
        super()._adjust_thread_count()


def check_not_under_eventlet() -> None:
    """Raise InvalidInput if the client's thread would be green: its event loop would block the process."""
    patcher = sys.modules.get("eventlet.patcher")
    if patcher is not None and patcher.is_monkey_patched("thread"):
        raise InvalidInput(
            "raftos.Client would hang in eventlet's green threads; "
            "use `eventlet.monkey_patch(thread=False)`, or gevent"
        )
