"""Simulated agents for benchmarks: they speak the real protocol and run nothing.

With them a thousand machines fit into one process, for measuring the leader and for tests of it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from raftos.rpc.agents import MAX_WAIT_MS, About, Assigned, Attempt, Ended, Sync, Told, Wanted

SILENCE_S = 0.05

Key = tuple[str, int]
"""A task and its attempt."""
Say = Callable[[Sync], Awaitable[Told]]
Act = Callable[[Assigned], Ended | None]
"""The end of an attempt that may run now; None for one that goes on."""


def succeed(assigned: Assigned) -> Ended:
    return Ended(assigned.task, assigned.attempt, 0)


class Actor:
    """One such agent. `say` has the cluster answer a sync."""

    def __init__(self, say: Say, about: About, act: Act = succeed, *, wait_ms: int = MAX_WAIT_MS) -> None:
        self.id = f"acting-{about.name}"
        self.held: dict[Key, Assigned] = {}
        self.ran: dict[Key, float] = {}
        """When each attempt was begun, by `time.perf_counter()`."""
        self.ended: dict[Key, Ended] = {}
        self.is_known = False
        self.is_silent = False
        """Somebody has cut it off, or paused it."""
        self._say = say
        self._about = about
        self._introduce = True
        self._act = act
        self._wait_ms = wait_ms

    async def live(self) -> None:
        """Speak with the cluster until cancelled."""
        while True:
            if self.is_silent:
                await asyncio.sleep(SILENCE_S)
            else:
                await self.speak()

    async def speak(self) -> Told:
        told = await self._say(self.report())
        self.hear(told)
        return told

    def report(self) -> Sync:
        starts = tuple(Wanted(*key) for key in self.held if key not in self.ran)
        return Sync(
            agent=self.id,
            about=self._about if self._introduce else None,
            held=tuple(Attempt(*key) for key in self.held if key not in self.ended),
            starts=starts,
            ends=tuple(self.ended.values()),
            wait_ms=0 if starts or self.ended or self._introduce else self._wait_ms,
        )

    def hear(self, told: Told) -> None:
        self._introduce = told.introduce
        self.is_known = told.lease_ms > 0
        for noted in told.noted:
            self._forget((noted.task, noted.attempt))
        for stop in told.stop:
            if stop.cancelled:
                self.ended[stop.task, stop.attempt] = Ended(stop.task, stop.attempt, 143)
            else:
                self._forget((stop.task, stop.attempt))
        for assigned in told.assigned:
            key = assigned.task, assigned.attempt
            if key not in self.held and key not in self.ran:
                self.held[key] = assigned
                if assigned.granted:
                    self._run(key)
        for granted in told.granted:
            self._run((granted.task, granted.attempt))

    def _forget(self, key: Key) -> None:
        self.held.pop(key, None)
        self.ended.pop(key, None)

    def _run(self, key: Key) -> None:
        if key in self.held and key not in self.ran:
            self.ran[key] = time.perf_counter()
            end = self._act(self.held[key])
            if end is not None:
                self.ended[key] = end

    def end_all(self) -> None:
        """Everything that runs here has succeeded."""
        for key, assigned in self.held.items():
            if key in self.ran:
                self.ended[key] = succeed(assigned)
