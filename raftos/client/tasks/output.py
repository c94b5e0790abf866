"""Read the output of a task or a whole array from the nodes that store it.

For each task in order, the stream has its TaskDetail whenever that changes, each followed by the output of
the attempt it names. Output that cannot be read is reported as MissingOutput, never skipped. Finished tasks
are read concurrently, with at most one page of each of `WINDOW` tasks in memory.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from itertools import takewhile
from typing import TypeVar

import msgspec

from raftos.client.core import Core
from raftos.client.outages import current_wait
from raftos.common.backoff import backoff
from raftos.errors import NodeDown, NotFound, Unavailable
from raftos.rpc.machines import LOGS, MAX_WAIT_MS, PAGE_BYTES, Logs, Piece, ReadLogs
from raftos.state.domains.tasks.types import TaskDetail

ENDED = frozenset({"succeeded", "failed", "cancelled"})
SLOW_NODE_RETRIES = 5
"""Each lasts as long as the client's timeout."""
WINDOW = 64
LOOKAHEAD_FACTOR = 3
"""A poll covers this multiple of the tasks that the last one found ended, so that waiting costs little."""
SHORTEST_PAUSE_S = 0.01
LONGEST_PAUSE_S = 0.5
ARRAY_POLL_S = 0.1
FOLLOW_AFTER_S = 1.0
"""A task of an array that holds up the stream for this long is read while it runs."""
_PIECE_OVERHEAD_BYTES = 64
"""More than a node counts for the header of a piece."""

Value = TypeVar("Value")


class MissingOutput(msgspec.Struct, frozen=True):
    """The rest of an attempt's output could not be read."""

    reason: str


OutputEvent = TaskDetail | Piece | MissingOutput


async def gather(requests: Iterable[Awaitable[Value]]) -> list[Value]:
    """Like `asyncio.gather`, but the first error cancels the other requests."""
    futures = [asyncio.ensure_future(request) for request in requests]
    try:
        return await asyncio.gather(*futures)
    finally:
        for future in futures:
            future.cancel()


class OutputReader:
    """One pass over the output of a submission."""

    def __init__(
        self, core: Core, show: Callable[[str], Awaitable[TaskDetail]], tail: int | None = None
    ) -> None:
        self._core = core
        self._show = show
        self._tail = tail
        self._outages: dict[str | None, tuple[int, MissingOutput]] = {}
        """When each node last failed to answer. Tasks that ended before then do not wait for it again."""

    async def read(self, name: str, *, follow: bool) -> AsyncIterator[Sequence[OutputEvent]]:
        """Read a task or an array: to its end with `follow`, otherwise as far as it has printed."""
        whole = await self._show(name)
        if whole.states is msgspec.UNSET:
            async for events in self.follow(name) if follow else self._stored([whole]):
                yield events
            return
        done = 0
        width = WINDOW
        progress_s = time.monotonic()
        while done < whole.count or (follow and whole.state not in ENDED):
            numbers = range(done + 1, min(done + width, whole.count) + 1)
            tasks = await gather(self._show(f"{name}.{number}") for number in numbers)
            ready = list(takewhile(lambda task: task.state in ENDED or not follow, tasks))
            width = min(WINDOW, LOOKAHEAD_FACTOR * (len(ready) + 1))
            if ready or (tasks and time.monotonic() - progress_s > FOLLOW_AFTER_S):
                async for events in self._stored(ready) if ready else self.follow(tasks[0].id):
                    yield events
                done = done + (len(ready) or 1)
                progress_s = time.monotonic()
            if len(ready) < len(tasks) or not tasks:
                await asyncio.sleep(ARRAY_POLL_S)
            if done == whole.count:
                whole = await self._show(name)  # Its submitter may still be extending it.

    async def follow(self, name: str) -> AsyncIterator[Sequence[OutputEvent]]:
        """Read one task live, over all its attempts."""
        read = 0
        pauses = backoff(SHORTEST_PAUSE_S, LONGEST_PAUSE_S)
        before = None
        while True:
            task = await self._show(name)
            if (now := (task.state, task.attempt, task.node, task.waits_for)) != before:
                yield [task]
                before = now
                pauses = backoff(SHORTEST_PAUSE_S, LONGEST_PAUSE_S)
            if task.attempt > read and task.node and task.state != "assigned":
                read = task.attempt
                async for events in self._live(task):
                    yield events
            elif task.state in ENDED:
                return
            else:
                await asyncio.sleep(next(pauses))

    async def _live(self, task: TaskDetail) -> AsyncIterator[Sequence[OutputEvent]]:
        """Yield the output of a task's current attempt as it is printed, until that attempt ends."""
        after = None
        has_ended = task.state in ENDED
        while True:
            page = await self._page(task, after, 0 if has_ended else MAX_WAIT_MS)
            if isinstance(page, MissingOutput):
                if has_ended:
                    yield [page]
                    return
                await asyncio.sleep(LONGEST_PAUSE_S)
            else:
                after = page.next
                if page.pieces:
                    yield page.pieces
                    continue
                if page.ended or has_ended:
                    return
            now = await self._show(task.id)
            if now.attempt != task.attempt or now.state == "pending":
                return
            has_ended = now.state in ENDED  # If so, read once more: it may have printed since this page.
            if _is_silent_job(now):
                return

    async def _stored(self, tasks: Sequence[TaskDetail]) -> AsyncIterator[Sequence[OutputEvent]]:
        """Yield each task, followed by the output that it has printed so far."""
        events: list[OutputEvent] = []
        for task, first in zip(tasks, await gather(map(self._page, tasks)), strict=True):
            events.append(task)
            page = first
            while isinstance(page, Logs) and _may_be_full(page):
                yield [*events, *page.pieces]
                events = []
                page = await self._page(task, page.next)
            events += page.pieces if isinstance(page, Logs) else [page]
        yield events

    async def _page(
        self, task: TaskDetail, after: int | None = None, wait_ms: int = 0
    ) -> Logs | MissingOutput:
        """Read one page of an attempt's output, or return why it cannot be read."""
        if task.node is None or _is_silent_job(task):
            return Logs(id=task.id, attempt=task.attempt, node=None, pieces=[], next=0, ended=True)
        if outage := self._outages.get(task.node):
            outage_ms, missing_output = outage
            if task.state in ENDED and task.since_ms <= outage_ms:
                return missing_output
        tail = self._tail if after is None else None
        request = ReadLogs(
            id=task.id, attempt=task.attempt, node=task.node, after=after or 0, tail=tail, wait_ms=wait_ms
        )
        try:
            return await self._ask(request, is_last_chance=task.state in ENDED)
        except NotFound as error:
            return MissingOutput(error.message)
        except Unavailable:
            missing = MissingOutput(
                f"it is stored on {task.node}, which cannot be reached; --keep-logs stores a copy"
            )
            if task.state in ENDED:
                self._outages[task.node] = self._core.open_pool().clock.wall_ms(), missing
            return missing

    async def _ask(self, request: ReadLogs, *, is_last_chance: bool) -> Logs:
        """Request a page of output. In a wait, retry for an ended task unless its node is marked down."""
        for _ in range(SLOW_NODE_RETRIES if is_last_chance and current_wait() else 0):
            try:
                return await self._core.ask(LOGS, request)
            except NodeDown:
                raise
            except Unavailable:
                await self._show(request.id)  # If the whole cluster was unavailable, this waits for it.
        return await self._core.ask(LOGS, request)


def _is_silent_job(task: TaskDetail) -> bool:
    """Whether a job printed nothing. The stored records of other tasks may have no count of their output."""
    return task.job is not None and task.state == "succeeded" and not (task.usage and task.usage.output_bytes)


def _may_be_full(page: Logs) -> bool:
    """Whether more may follow. A node fills each page, so a short one saves asking for the next."""
    return sum(len(piece.data) + _PIECE_OVERHEAD_BYTES for piece in page.pieces) >= PAGE_BYTES
