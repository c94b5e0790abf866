"""Commits what heartbeats report in the background, so that a lease renewal need not wait for the log.

An agent repeats a start, an end or its registration until a response confirms it. A repeat shares the commit
that is in flight, so a slow disk gets no additional writes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Hashable, Sequence
from functools import partial

import msgspec

from raftos.errors import RaftosError
from raftos.rpc.agents import Ended, Heartbeat, HeartbeatResponse, Wanted
from raftos.scheduler.heartbeats import HeartbeatTracker
from raftos.state.command import Command
from raftos.state.domains import agents
from raftos.state.domains.tasks import task_of

COMMIT_WAIT_S = 0.15
"""How long a response waits for its commands. With a wait at the relay, it fits an urgent heartbeat."""

Submit = Callable[[Sequence[Command]], Awaitable[list[RaftosError | None]]]


class HeartbeatCommits:
    """Serves heartbeats during one term. `confirm` raises unless a quorum confirms this leader."""

    def __init__(
        self, tracker: HeartbeatTracker, submit: Submit, confirm: Callable[[], Awaitable[None]]
    ) -> None:
        self._tracker = tracker
        self._submit = submit
        self._confirm = confirm
        self._in_flight: dict[Hashable, asyncio.Task[bool]] = {}
        """The commit of each start, end and registration."""

    async def receive(
        self, heartbeats: Sequence[Heartbeat], via: str
    ) -> Callable[[Heartbeat], HeartbeatResponse]:
        """Record heartbeats, confirm leadership, and return the function that builds their responses."""
        fresh_heartbeats = [self._without_repeats(heartbeat) for heartbeat in heartbeats]
        commands = self._tracker.receive(fresh_heartbeats, via, time.monotonic())
        # A registration's key is its whole content, so that a changed one is not taken for a repeat.
        registering = {
            command.id: repr(command) for command in commands if isinstance(command, agents.Register)
        }
        keys = {_key(heartbeat, report) for heartbeat in heartbeats for report in _reports(heartbeat)}
        keys.update(registering.values())
        commands = [
            command
            for command in commands
            if not (isinstance(command, agents.Register) and repr(command) in self._in_flight)
        ]
        commits = {self._in_flight[key] for key in keys if key in self._in_flight}
        if commands:
            new_keys = [key for key in keys if key not in self._in_flight]
            commit = asyncio.create_task(self._commit(commands, new_keys), name="heartbeat commit")
            self._in_flight.update(dict.fromkeys(new_keys, commit))
            commits.add(commit)
        await self._confirm()
        if commits:
            await asyncio.wait(commits, timeout=COMMIT_WAIT_S)
        if all(commit.done() and not commit.cancelled() and commit.result() for commit in commits):
            return self._tracker.respond
        return partial(self._respond_early, set(registering))

    def close(self) -> None:
        for commit in self._in_flight.values():
            commit.cancel()

    def _without_repeats(self, heartbeat: Heartbeat) -> Heartbeat:
        """Return the heartbeat without the starts and ends whose commit is in flight."""
        if not any(_key(heartbeat, report) in self._in_flight for report in _reports(heartbeat)):
            return heartbeat
        starts = tuple(
            report for report in heartbeat.starts if _key(heartbeat, report) not in self._in_flight
        )
        ends = tuple(report for report in heartbeat.ends if _key(heartbeat, report) not in self._in_flight)
        return msgspec.structs.replace(heartbeat, starts=starts, ends=ends)

    async def _commit(self, commands: Sequence[Command], keys: Sequence[Hashable]) -> bool:
        """Commit the commands, and return whether they were applied. If not, the agents repeat them."""
        try:
            errors = await self._submit(commands)
        except RaftosError:
            await asyncio.sleep(COMMIT_WAIT_S)  # Agents repeat their reports without a pause.
            return False
        finally:
            for key in keys:
                del self._in_flight[key]
        for command, error in zip(commands, errors, strict=True):
            if isinstance(command, agents.Register) and error:
                self._tracker.reject_registration(command.id, error.message)
        return True

    def _respond_early(self, registering: set[str], heartbeat: Heartbeat) -> HeartbeatResponse:
        """Respond from what is applied so far. An end is confirmed only once its attempt is closed."""
        response = self._tracker.respond(heartbeat)
        locations = self._tracker.cache.locations
        if heartbeat.agent in registering and not response.refused:
            return self._tracker.renew(heartbeat)
        closed = []
        for ended in response.noted:
            location = locations.get(task_of(ended.task))
            if location is None or location.attempt != ended.attempt:
                closed.append(ended)
        return msgspec.structs.replace(response, noted=tuple(closed))


def _reports(heartbeat: Heartbeat) -> tuple[Wanted | Ended, ...]:
    return (*heartbeat.starts, *heartbeat.ends)


def _key(heartbeat: Heartbeat, report: Wanted | Ended) -> Hashable:
    return heartbeat.agent, type(report), report.task, report.attempt
