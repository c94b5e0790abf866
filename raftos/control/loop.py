"""Runs the planners, on the leader only.

Each round gathers a view, runs every planner and submits the resulting commands. Planners are pure functions
of the view, so a failed round needs no cleanup: the next one proposes whatever is still needed. No exception
ends the loop.

A round starts about `interval_s` after the last one ended, so none pile up on a slow cluster. It starts
sooner on `wake`, and while the search index catches up. Losing leadership cancels the current round; its
commands may or may not commit, which is safe because they are conditional.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from traceback import format_exc

import structlog

from raftos.common.timers import coalesced
from raftos.control import chunk_placement, expiry, liveness, membership, upgrade
from raftos.control.view import View
from raftos.errors import RaftosError
from raftos.state.command import Command
from raftos.state.domains import chat
from raftos.state.fulltext import MAX_STEPS

Planner = Callable[[View], list[Command]]

PLANNERS: tuple[Planner, ...] = (
    liveness.plan,
    membership.plan,
    upgrade.plan,
    expiry.plan,
    chunk_placement.plan,
)

CATCH_UP_S = 0.05
"""The pause between rounds while search indexing lags; the normal pause caps it below 10,000 messages/s."""

_log = structlog.get_logger(__name__)


class ControlLoop:
    """One member's control loop.

    `view(leading_ms)` gathers the planners' input, given how long this member has led. `submit(commands)`
    proposes each command under its own request id, and does not raise for rejected ones. Errors from either
    are logged, and the next round retries.
    """

    def __init__(
        self,
        *,
        view: Callable[[int], Awaitable[View]],
        submit: Callable[[Sequence[Command]], Awaitable[object]],
        interval_s: float = 0.5,
        planners: Sequence[Planner] = PLANNERS,
    ) -> None:
        self._view = view
        self._submit = submit
        self._interval_s = interval_s
        self._planners = planners
        self._woken = asyncio.Event()
        self._started = False
        self._leading = False
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start running rounds whenever this member is the leader. Needs a running event loop."""
        self._started = True
        self._follow_role()

    async def stop(self) -> None:
        """Stop permanently, and wait for the current round to be cancelled."""
        self._started = False
        task = self._task
        self._follow_role()
        if task is not None:
            await asyncio.wait([task])

    def wake(self) -> None:
        """Start the next round without waiting for the interval."""
        self._woken.set()

    def on_role(self, *, leading: bool) -> None:
        """Handle a role change. Each new term as leader restarts the loop, and `leading_ms` with it."""
        self._leading = False
        self._follow_role()
        self._leading = leading
        self._follow_role()

    def _follow_role(self) -> None:
        should_run = self._started and self._leading
        if should_run and self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._run(), name="control")
        elif not should_run and self._task is not None:
            self._task.cancel()
            self._task = None

    async def _run(self) -> None:
        clock = asyncio.get_running_loop().time
        began_s = clock()
        pause_s = self._interval_s
        previous: list[chat.Index] = []
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._woken.wait()
            self._woken.clear()
            commands = await self._round(int((clock() - began_s) * 1000))
            steps = [command for command in commands if isinstance(command, chat.Index)]
            is_catching_up = len(steps) == MAX_STEPS and steps != previous
            pause_s = min(CATCH_UP_S, self._interval_s) if is_catching_up else coalesced(self._interval_s)
            previous = steps

    async def _round(self, leading_ms: int) -> list[Command]:
        """Run one round, and return the commands that it submitted; none if it failed."""
        try:
            view = await self._view(leading_ms)
            commands = [command for planner in self._planners for command in planner(view)]
            if commands:
                await self._submit(commands)
        except RaftosError as error:
            _log.warning("control: a round failed; retrying", code=error.code, reason=error.message)
        except Exception:  # noqa: BLE001 - a bug in one round must not stop the loop
            _log.error("control: a round failed unexpectedly", traceback=format_exc())
        else:
            return commands
        return []
