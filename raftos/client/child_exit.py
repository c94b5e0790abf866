"""Runs last work in a `multiprocessing` child, which ends without `atexit` and so never closes its client."""

from __future__ import annotations

import asyncio
import sys
import weakref
from collections.abc import Callable, Coroutine
from concurrent.futures import wait
from typing import Any

Step = Callable[[], Coroutine[Any, Any, None]]

EXIT_TIMEOUT_S = 60.0
"""A step has its own timeout. This one ends the wait for a loop that has stopped meanwhile."""


def is_killed_at_exit() -> bool:
    """Whether this is a daemonic child, such as a worker of a `Pool`, which its parent ends with SIGTERM."""
    module = sys.modules.get("multiprocessing")
    return module is not None and bool(module.current_process().daemon)


def run_at_exit(owner: object, step: Step) -> None:
    """In a child, run `owner`'s method `step` on the current loop before the process ends.

    `owner` is referenced weakly.
    """
    module = sys.modules.get("multiprocessing")
    if module is None or module.parent_process() is None:
        return
    from multiprocessing.util import Finalize

    Finalize(owner, _run, args=(weakref.WeakMethod(step), asyncio.get_running_loop()), exitpriority=0)


def _run(reference: weakref.WeakMethod[Step], loop: asyncio.AbstractEventLoop) -> None:
    step = reference()
    if step is not None and loop.is_running():
        wait([asyncio.run_coroutine_threadsafe(step(), loop)], EXIT_TIMEOUT_S)
