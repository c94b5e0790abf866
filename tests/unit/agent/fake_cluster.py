"""An in-memory cluster for one agent, which assigns tasks, grants starts and acknowledges ends."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Any

from raftos.errors import Unreachable
from raftos.rpc.agents import Assigned, Attempt, Ended, Heartbeat, HeartbeatResponse, Stop
from raftos.rpc.base import Given, Verb, Wanted
from raftos.state.domains.tasks import Spec

LIMIT_S = 20.0


class FakeCluster:
    """Implements the leader's side of `raftos/rpc/agents.py` for one agent."""

    def __init__(self, lease_ms: int = 4_000) -> None:
        self.lease_ms = lease_ms
        self.reachable = True
        self.refused = ""
        self.level = 2
        self.syncs: list[Heartbeat] = []
        self.ended: dict[str, Ended] = {}
        self._assigned: dict[str, Assigned] = {}
        self._stop: dict[str, Stop] = {}
        self._updated = asyncio.Event()

    def submit(self, task: str, *argv: str, granted: bool = False, service=None, **spec: Any) -> None:
        self._assigned[task] = Assigned(
            task=task, attempt=1, token=7, granted=granted, spec=Spec(argv, **spec), count=1, service=service
        )
        self._updated.set()

    def stop(self, task: str, *, cancelled: bool) -> None:
        self._stop[task] = Stop(task, 1, cancelled)
        if not cancelled:
            self._assigned.pop(task, None)
        self._updated.set()

    async def end(self, task: str) -> Ended:
        """Wait until the agent reports a task's end, and return the report."""
        deadline = time.monotonic() + LIMIT_S
        while task not in self.ended:
            assert time.monotonic() < deadline, f"{task} did not end: {self.syncs[-3:]}"
            await asyncio.sleep(0.01)
        return self.ended[task]

    async def ask(self, verb: Verb[Wanted, Given], wanted: Wanted) -> Given:
        assert isinstance(wanted, Heartbeat)
        if not self.reachable:
            raise Unreachable("cut off")
        self.syncs.append(wanted)
        response = self._respond(wanted)
        if response == HeartbeatResponse(lease_ms=self.lease_ms, level=self.level):
            self._updated.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(wanted.wait_ms / 1000):
                    await self._updated.wait()
            if not self.reachable:
                raise Unreachable("cut off")
            response = self._respond(wanted)
        return verb.answer(**{name: getattr(response, name) for name in response.__struct_fields__})

    def _respond(self, sync: Heartbeat) -> HeartbeatResponse:
        if self.refused:
            return (
                HeartbeatResponse(introduce=True)
                if sync.about is None
                else HeartbeatResponse(refused=self.refused)
            )
        for end in sync.ends:
            self.ended.setdefault(end.task, end)
            self._assigned.pop(end.task, None)
            self._stop.pop(end.task, None)
        held = {attempt.task for attempt in sync.held}
        return HeartbeatResponse(
            lease_ms=self.lease_ms,
            level=self.level,
            introduce=all(each.about is None for each in self.syncs),
            assigned=tuple(each for task, each in self._assigned.items() if task not in held),
            granted=tuple(
                Attempt(each.task, each.attempt) for each in sync.starts if each.task in self._assigned
            ),
            stop=tuple(self._stop.values()),
            noted=tuple(Attempt(each.task, each.attempt) for each in sync.ends),
        )
