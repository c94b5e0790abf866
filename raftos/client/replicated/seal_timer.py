"""Decides when a writer seals: after a pause, and before its client closes.

Calls do not wait for it, except in a process that will be killed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from raftos.client import child_exit
from raftos.client.replicated.replicator import Replicator
from raftos.errors import Diverged, RaftosError

PAUSE_S = 0.05
"""A writer seals after this time without a command, so that a burst of calls costs one more write."""
CLOSE_TIMEOUT_S = 2.0
"""How long an outage delays the close of a client."""
REPLAY_BYTES_PER_S = 1_000_000
"""A low estimate. It extends that timeout, so that a large instance is sealed too."""

_log = logging.getLogger("raftos.replicated")


class SealTimer:
    def __init__(
        self,
        name: str,
        replicator: Replicator,
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
        catch_up: Callable[[], Awaitable[object]],
    ) -> None:
        self._name = name
        self._replicator = replicator
        self._spawn = spawn
        self._catch_up = catch_up
        self._is_unsealed = False
        """Whether this process has appended a record since it last began to seal."""
        self._is_closed = False
        self._seals_at_exit = False
        self._timer: asyncio.TimerHandle | None = None
        self._work: asyncio.Task[None] | None = None
        self._failure: Diverged | None = None

    def raise_failure(self) -> None:
        """Raise, once, what a seal in the background has found."""
        failure = self._failure
        if failure is not None:
            self._failure = None
            raise failure

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def restart(self, *, has_appended: bool) -> None:
        """Begin a pause, after an attempt to append."""
        self._is_unsealed |= has_appended and self._replicator.seals
        if self._is_closed or not self._is_unsealed:
            return
        if not self._seals_at_exit:
            self._seals_at_exit = True
            child_exit.run_at_exit(self, self._seal_now)
        if not self._is_working() and self._replicator.must_verify_mark():
            self._work = self._spawn(self._run(self._replicator.verify_mark))
        self._wait()

    def _wait(self) -> None:
        self.stop()
        delay_s = max(PAUSE_S, self._replicator.seal_rest_s())
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._end_pause)

    def _end_pause(self) -> None:
        if self._is_working():
            self._wait()
        else:
            self._work = self._spawn(self._run(self._seal))

    def _is_working(self) -> bool:
        return self._work is not None and not self._work.done()

    async def _seal(self) -> None:
        self._is_unsealed = False
        try:
            if not await self._replicator.seal_last():
                await self._catch_up()
                await self._replicator.seal_last()
        except RaftosError:
            self._is_unsealed = True
            raise

    async def _run(self, step: Callable[[], Awaitable[None]]) -> None:
        try:
            await step()
        except Diverged as error:
            _log.error("%s", error.message)  # The program may make no further call.
            self._failure = error
        except RaftosError as error:  # The next command, or the close, tries again.
            _log.debug("the instance %r got no seal: %s", self._name, error.message)

    async def seal_before_return(self) -> None:
        """Seal a command before its caller continues, if the process may be killed next and that is cheap."""
        if child_exit.is_killed_at_exit() and self._replicator.seal_rest_s() <= PAUSE_S:
            await self._seal_now()

    async def flush(self) -> None:
        """Seal this process's last command now. The client calls this before it closes."""
        self._is_closed = True
        await self._seal_now()

    async def _seal_now(self) -> None:
        self.stop()
        if not self._is_unsealed and not self._is_working():
            return
        finishing = self._spawn(self._finish())
        timeout_s = CLOSE_TIMEOUT_S + self._replicator.replay_bytes / REPLAY_BYTES_PER_S
        try:
            await asyncio.wait([finishing], timeout=timeout_s)
        finally:
            if finishing.cancel():
                _log.warning("the last calls of %r may have no seal until its next command", self._name)

    async def _finish(self) -> None:
        while self._work is not None and not self._work.done():
            await self._work
        if self._is_unsealed:
            self._work = self._spawn(self._run(self._seal))  # Concurrent callers share it.
            await self._work
