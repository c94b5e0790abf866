"""Runs the planners, on the leader only.

Each round gathers a view, runs every planner and submits the resulting commands. Planners are pure functions
of the view, so a failed round needs no cleanup: the next one proposes whatever is still needed. No exception
ends the loop.

A round starts about `interval_s` after the last one ended, so none pile up on a slow cluster. It starts
sooner on `wake`, and while expiry or the search index catches up. Losing leadership cancels the current
round; its commands may or may not commit, which is safe because they are conditional.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from raftos.common.background import Jobs
from raftos.common.timers import coalesced
from raftos.control import chunk_placement, expiry, liveness, membership, upgrade
from raftos.control.view import View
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

_HEAVY = (chat.Index, chat.Sweep)
"""Each takes tens of milliseconds, so it is committed alone, and clients' writes run in between."""
TRIMS_PER_ENTRY = 5
CATCH_UP_S = 0.05
"""The pause between rounds while search indexing lags; the normal pause caps it below 10,000 messages/s."""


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
        self._jobs = Jobs()
        self._began_s = 0.0
        self._previous: list[chat.Index] = []
        self._previous_backlog: list[Command] = []

    def start(self) -> None:
        """Start running rounds whenever this member is the leader. Needs a running event loop."""
        self._started = True
        self._follow_role()

    async def stop(self) -> None:
        """Stop permanently, and wait for the current round to be cancelled."""
        self._started = False
        await self._jobs.stop()

    def wake(self) -> None:
        """Start the next round without waiting for the interval."""
        self._woken.set()

    def on_role(self, *, leading: bool) -> None:
        """Handle a role change. Each new term as leader restarts the loop, and `leading_ms` with it."""
        self._leading = leading
        self._follow_role()

    def _follow_role(self) -> None:
        self._jobs.cancel()
        if self._started and self._leading:
            self._began_s = asyncio.get_running_loop().time()
            self._previous = []
            self._jobs.every(self._interval_s, "planners", self._round, wake=self._woken)

    async def _round(self) -> float:
        """Run one round, and return the pause before the next."""
        view = await self._view(int((asyncio.get_running_loop().time() - self._began_s) * 1000))
        commands = [command for planner in self._planners for command in planner(view)]
        if light := [command for command in commands if not isinstance(command, (*_HEAVY, chat.Trim))]:
            await self._submit(light)
        trims = [command for command in commands if isinstance(command, chat.Trim)]
        for at in range(0, len(trims), TRIMS_PER_ENTRY):
            await self._submit(trims[at : at + TRIMS_PER_ENTRY])
        for command in commands:
            if isinstance(command, _HEAVY):
                await self._submit([command])
        steps = [command for command in commands if isinstance(command, chat.Index)]
        is_catching_up = len(steps) == MAX_STEPS and steps != self._previous
        self._previous = steps
        backlog = expiry.backlog(commands)
        is_expiring = bool(backlog) and backlog != self._previous_backlog
        self._previous_backlog = backlog
        if is_expiring:
            return 0
        return min(CATCH_UP_S, self._interval_s) if is_catching_up else coalesced(self._interval_s)
