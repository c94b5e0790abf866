"""Runs a daemon's background jobs, and owns their timing, errors and shutdown.

No exception ends a job: it is logged, and the job runs again. Every error but `Unavailable`, which has its
own alarms, counts as a failure. Failures are recorded per event loop, which is per daemon.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from weakref import WeakKeyDictionary

import structlog

from raftos.common.timers import coalesced
from raftos.errors import RaftosError, Unavailable

RETRY_S = 1.0
MAX_RETRY_S = 60.0
FAILING_AFTER = 3
QUIET_WAIT_S = 10.0
"""A shorter wait for the cluster is part of every start and election, so it is not logged."""

Step = Callable[[], Awaitable[float | None] | None]
"""One run of a job. It may return the pause before its next run, in seconds."""

_log = structlog.get_logger(__name__)


@dataclass
class Failures:
    total: int = 0
    in_a_row: int = 0
    until_s: float = 0.0
    """If it has not failed again by then, the job has recovered or was stopped."""


_failures = WeakKeyDictionary[asyncio.AbstractEventLoop, dict[str, Failures]]()


def failures() -> dict[str, Failures]:
    """The failures of every job that this daemon has started, by name."""
    return _failures.setdefault(asyncio.get_running_loop(), {})


def failing() -> tuple[str, ...]:
    """The names of the jobs that keep failing."""
    known = failures().items()
    now_s = time.monotonic()
    return tuple(name for name, each in known if each.in_a_row >= FAILING_AFTER and now_s < each.until_s)


class Jobs:
    """The jobs of one owner, which stop together."""

    def __init__(self) -> None:
        self._tasks: list[asyncio.Task[None]] = []

    def every(
        self,
        interval_s: float,
        name: str,
        step: Step,
        *,
        first_s: float | None = None,
        wake: asyncio.Event | None = None,
    ) -> None:
        """Run `step` about `interval_s` after each run, or when `wake` is set; first after `first_s`."""
        self._add(
            name, _repeat(name, step, interval_s, first_s, min(interval_s or RETRY_S, MAX_RETRY_S), wake)
        )

    def start(
        self, name: str, step: Step, *, wake: asyncio.Event | None = None, retry_s: float = RETRY_S
    ) -> None:
        """Run `step` now, and again if it fails, returns a pause, or `wake` is set."""
        self._add(name, _repeat(name, step, None, 0, retry_s, wake))

    def _add(self, name: str, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work, name=name)
        self._tasks.append(task)
        task.add_done_callback(self._tasks.remove)

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def stop(self) -> None:
        self.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


async def _repeat(
    name: str,
    step: Step,
    interval_s: float | None,
    pause_s: float | None,
    retry_s: float,
    wake: asyncio.Event | None,
) -> None:
    record = failures().setdefault(name, Failures())
    waits_for: type | None = None
    waiting_since_s: float | None = None
    while True:
        if pause_s is None and interval_s is not None:
            pause_s = coalesced(interval_s)
        if wake is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await wake.wait()
            wake.clear()
        elif pause_s is None:
            return
        else:
            await asyncio.sleep(pause_s)
        began_s = time.monotonic()
        try:
            result = step()
            pause_s = await result if inspect.isawaitable(result) else None
            record.in_a_row = 0
            waits_for = None
            waiting_since_s = None
            continue
        except Unavailable as error:
            if waiting_since_s is None:
                waiting_since_s = began_s
            if type(error) is not waits_for and time.monotonic() - waiting_since_s >= QUIET_WAIT_S:
                _log.info("a background job waits for the cluster", job=name, reason=error.message)
                waits_for = type(error)
        except Exception as error:  # noqa: BLE001 - the job runs again
            if isinstance(error, RaftosError):
                _log.warning("a background job failed; retrying", job=name, reason=error.message)
            else:
                _log.exception("a background job failed; retrying", job=name)
            now_s = time.monotonic()
            record.total = record.total + 1
            record.in_a_row = record.in_a_row + 1 if now_s < record.until_s else 1
            record.until_s = now_s + 2 * (MAX_RETRY_S + min(now_s - began_s, 3_600))
        await asyncio.sleep(retry_s)
        pause_s = 0
