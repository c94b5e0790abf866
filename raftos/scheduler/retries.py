"""Where one task or group has failed, and how long its retry waits for other nodes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from raftos.scheduler.queues import Queue
from raftos.state.domains.tasks.causes import Cause

RETRY_WAIT_MS = 60_000
"""How long a retry waits for a node on which it has not failed."""
LAST_RETRY_WAIT_MS = 60 * 60_000
"""Long enough for ordinary tasks on the other nodes to end, because one more failure is final."""


class Failure(NamedTuple):
    """One task's part in a failed attempt."""

    task: int
    node: str
    ended_ms: int
    cause: Cause


class NodeWait(NamedTuple):
    """A retry waits for nodes other than `closed`."""

    closed: frozenset[str]
    until_ms: int


class Retry(msgspec.Struct):
    """The failed attempts of one task or group.

    A group's attempt has failed on the node whose task ended first. The others usually just follow it.
    """

    failures: int = 0
    ready_ms: int = 0
    """When it was queued again, or when its backoff ends."""
    deadline_ms: int | None = None
    """When a trigger's schedule or `task retry` cuts its wait for other nodes short."""
    tried: set[str] = set()
    """The nodes of its failed attempts."""
    first_ends: dict[int, Failure] = {}
    """The failure of the task that ended first, by attempt."""

    @property
    def failed_on(self) -> frozenset[str]:
        return frozenset(failure.node for failure in self.first_ends.values())

    @property
    def crashed_on(self) -> dict[str, int]:
        """Those of `failed_on` where the command failed within its limits, each with its task."""
        failures = self.first_ends.values()
        return {failure.node: failure.task for failure in failures if failure.cause is Cause.EXIT}

    def add(self, attempt: int, failure: Failure) -> None:
        """Record one task's part in a failed attempt."""
        self.tried.add(failure.node)
        first = self.first_ends.get(attempt)
        if first is None:
            self.failures += 1
        if first is None or failure.ended_ms < first.ended_ms:
            self.first_ends[attempt] = failure

    def waits(self, queue: Queue, failing: frozenset[str]) -> Iterator[NodeWait]:
        """Yield its waits for other nodes, the strictest first. All begin at `ready_ms`.

        A last retry also stays off the `failing` nodes, for as long as it stays off its own.
        """
        failed_on = self.failed_on
        is_last_retry = self.failures >= queue.retries
        doubted = self._doubted_nodes(queue) if is_last_retry else frozenset()
        own_waits = []
        if failed_on != doubted:
            own_waits.append(self._wait(failed_on, RETRY_WAIT_MS))
        if doubted:
            own_waits.append(self._wait(doubted, LAST_RETRY_WAIT_MS))
        if is_last_retry and failing:
            yield from (wait._replace(closed=wait.closed | failing) for wait in own_waits)
        yield from own_waits

    def _doubted_nodes(self, queue: Queue) -> frozenset[str]:
        """Return the nodes against which its failures are evidence."""
        return frozenset(
            failure.node
            for failure in self.first_ends.values()
            if not failure.cause.is_limit and failure.node not in queue.succeeded_on
        )

    def _wait(self, closed: frozenset[str], wait_ms: int) -> NodeWait:
        until_ms = self.ready_ms + wait_ms
        if self.deadline_ms is not None:
            until_ms = min(until_ms, self.deadline_ms)
        return NodeWait(closed, until_ms)
