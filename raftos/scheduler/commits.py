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
from raftos.rpc.agents import Ended, Sync, Told, Wanted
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

    async def receive(self, syncs: Sequence[Sync], via: str) -> Callable[[Sync], Told]:
        """Record heartbeats, confirm leadership, and return the function that builds their responses."""
        commands = self._tracker.receive(
            [self._without_repeats(sync) for sync in syncs], via, time.monotonic()
        )
        registering = {each.id: repr(each) for each in commands if isinstance(each, agents.Register)}
        keys = {_key(sync, each) for sync in syncs for each in _reports(sync)} | {*registering.values()}
        commands = [
            each
            for each in commands
            if not (isinstance(each, agents.Register) and repr(each) in self._in_flight)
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
        if all(each.done() and not each.cancelled() and each.result() for each in commits):
            return self._tracker.answer
        return partial(self._respond_early, set(registering))

    def close(self) -> None:
        for commit in self._in_flight.values():
            commit.cancel()

    def _without_repeats(self, sync: Sync) -> Sync:
        if not any(_key(sync, each) in self._in_flight for each in _reports(sync)):
            return sync
        starts = tuple(each for each in sync.starts if _key(sync, each) not in self._in_flight)
        ends = tuple(each for each in sync.ends if _key(sync, each) not in self._in_flight)
        return msgspec.structs.replace(sync, starts=starts, ends=ends)

    async def _commit(self, commands: Sequence[Command], keys: Sequence[Hashable]) -> bool:
        """Return whether the commands were applied. Otherwise the agents' next heartbeats repeat them."""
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
                self._tracker.refuse(command.id, error.message)
        return True

    def _respond_early(self, registering: set[str], sync: Sync) -> Told:
        """Respond from what is applied so far. An end is confirmed only once its attempt is closed."""
        response = self._tracker.answer(sync)
        places = self._tracker.cache.places
        if sync.agent in registering and not response.refused:
            return self._tracker.renew(sync)
        closed = (
            each
            for each in response.noted
            if (place := places.get(task_of(each.task))) is None or place.attempt != each.attempt
        )
        return msgspec.structs.replace(response, noted=tuple(closed))


def _reports(sync: Sync) -> tuple[Wanted | Ended, ...]:
    return (*sync.starts, *sync.ends)


def _key(sync: Sync, report: Wanted | Ended) -> Hashable:
    return sync.agent, type(report), report.task, report.attempt
