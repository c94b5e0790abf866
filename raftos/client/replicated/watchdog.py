"""Reports a method that runs for long, and keeps it from blocking the close of its client."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any, TypeVar

from raftos.client.core import Core
from raftos.client.replicated.replica import Replica
from raftos.client.replicated.threads import in_thread
from raftos.errors import InvalidInput

SLOW_S = 5.0
"""How often a running job is checked. A step that two checks in a row find is slow."""

Value = TypeVar("Value")

_log = logging.getLogger("raftos.replicated")


class Watchdog:
    """Waits for the jobs that run an instance's methods, and warns of slow ones."""

    def __init__(self, core: Core, name: str) -> None:
        self._core = core
        self._name = name
        self._is_closed = False
        self._has_abandoned = False

    async def aclose(self) -> None:
        """Abandon slow jobs from now on. The client calls this when it closes."""
        self._is_closed = True

    async def run(self, replica: Replica, function: Callable[..., Value], *args: Any) -> Value:
        """Run a method of the replica in a thread. Raises InvalidInput if it is abandoned."""
        if self._has_abandoned:
            raise self._closed_error()
        self._core.closes(self)
        loop = asyncio.get_running_loop()
        job = in_thread(function, *args)
        timer: asyncio.TimerHandle

        def check(previous: str | None, reported: str | None, is_last_period: bool) -> None:
            nonlocal timer
            current = replica.activity
            if current == previous and current != reported:
                text = "%s of the instance %r has run for over %g s, and other calls wait for it"
                _log.warning(text, current, self._name, SLOW_S)
                reported = current
            if is_last_period:
                self._has_abandoned |= job.cancel()
            else:
                timer = loop.call_later(SLOW_S, check, current, reported, self._is_closed)

        timer = loop.call_later(SLOW_S, check, None, None, self._is_closed)
        try:
            return await job
        except asyncio.CancelledError:
            if self._has_abandoned:
                raise self._closed_error() from None
            raise
        finally:
            timer.cancel()

    def _closed_error(self) -> InvalidInput:
        return InvalidInput(f"this client was closed while a method of {self._name!r} was running")
