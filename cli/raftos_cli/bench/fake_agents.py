"""Simulated agents for benchmarks and tests: they use the real heartbeat protocol but execute nothing.

A thousand of them fit in one process, which is enough to put the leader under load.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from raftos.rpc.agents import (
    MAX_WAIT_MS,
    About,
    Assigned,
    Attempt,
    Ended,
    Heartbeat,
    HeartbeatResponse,
    Wanted,
)

SILENCE_S = 0.05

Key = tuple[str, int]
"""A task id and an attempt number."""
SendHeartbeat = Callable[[Heartbeat], Awaitable[HeartbeatResponse]]
OnStart = Callable[[Assigned], Ended | None]
"""Called when an attempt starts. Returns the attempt's result, or None to leave it running."""


def succeed(assigned: Assigned) -> Ended:
    return Ended(assigned.task, assigned.attempt, 0)


class Actor:
    """A simulated agent. `send` delivers a heartbeat to the cluster and returns the response."""

    def __init__(
        self, send: SendHeartbeat, about: About, act: OnStart = succeed, *, wait_ms: int = MAX_WAIT_MS
    ) -> None:
        self.id = f"acting-{about.name}"
        self.held: dict[Key, Assigned] = {}
        self.ran: dict[Key, float] = {}
        """The start time of each attempt, from `time.perf_counter()`."""
        self.ended: dict[Key, Ended] = {}
        self.is_known = False
        self.is_silent = False
        """If true, the agent sends no heartbeats, as if it were partitioned or paused."""
        self._send = send
        self._about = about
        self._introduce = True
        self._on_start = act
        self._wait_ms = wait_ms

    async def run(self) -> None:
        """Send heartbeats until cancelled."""
        while True:
            if self.is_silent:
                await asyncio.sleep(SILENCE_S)
            else:
                await self.heartbeat()

    async def heartbeat(self) -> HeartbeatResponse:
        response = await self._send(self.report())
        self.handle_response(response)
        return response

    def report(self) -> Heartbeat:
        """Build the next heartbeat."""
        starts = tuple(Wanted(*key) for key in self.held if key not in self.ran)
        return Heartbeat(
            agent=self.id,
            about=self._about if self._introduce else None,
            held=tuple(Attempt(*key) for key in self.held if key not in self.ended),
            starts=starts,
            ends=tuple(self.ended.values()),
            wait_ms=0 if starts or self.ended or self._introduce else self._wait_ms,
        )

    def handle_response(self, response: HeartbeatResponse) -> None:
        """Start, stop and forget attempts as a heartbeat's response asks."""
        self._introduce = response.introduce
        self.is_known = response.lease_ms > 0
        for noted in response.noted:
            self._forget((noted.task, noted.attempt))
        for stop in response.stop:
            if stop.cancelled:
                self.ended[stop.task, stop.attempt] = Ended(stop.task, stop.attempt, 143)
            else:
                self._forget((stop.task, stop.attempt))
        for assigned in response.assigned:
            key = assigned.task, assigned.attempt
            if key not in self.held and key not in self.ran:
                self.held[key] = assigned
                if assigned.granted:
                    self._run(key)
        for granted in response.granted:
            self._run((granted.task, granted.attempt))

    def _forget(self, key: Key) -> None:
        self.held.pop(key, None)
        self.ended.pop(key, None)

    def _run(self, key: Key) -> None:
        """Start an assigned attempt once, and record its end if it finishes immediately."""
        if key in self.held and key not in self.ran:
            self.ran[key] = time.perf_counter()
            end = self._on_start(self.held[key])
            if end is not None:
                self.ended[key] = end

    def end_all(self) -> None:
        """Mark every running attempt as succeeded."""
        for key, assigned in self.held.items():
            if key in self.ran:
                self.ended[key] = succeed(assigned)
