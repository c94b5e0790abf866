"""Batches the calls made in one iteration of the event loop.

Sixty-four clients with one write each then share one proposal, and sixty-four readers one read barrier. Calls
with distant deadlines go in separate batches, so that a short deadline does not cut the others short. Each
caller gets its own results, or its own exception. With many callers, a batch also waits briefly for the calls
of later iterations (`group_commit.py`).
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from raftos.errors import Fault, RaftosError
from raftos.member.requests.group_commit import GAP_S, MAX_WAIT_S, GroupCommit

DEADLINE_SLICE_S = 0.02
"""Calls whose deadlines fall in the same window of this length share a batch, with the earliest deadline."""
NEAR_DEADLINE_S = 0.1
"""A call with less time left waits for no other."""


@dataclass(slots=True)
class _Call:
    items: Sequence[Any]
    deadline: float
    future: asyncio.Future[list[Any]]
    ended: Callable[[], None] | None


class CallBatcher:
    """Combines the calls made in one iteration of the event loop into batches.

    `answer(items, deadline)` returns one result per item, or raises to fail them all.
    """

    def __init__(self, answer: Callable[[list[Any], float], Awaitable[list[Any]]]) -> None:
        self._run_batch = answer
        self._waiting: list[_Call] = []
        self._waiting_items = 0
        self._is_flush_due = False
        self._timer: asyncio.TimerHandle | None = None
        self._serving: set[asyncio.Task[None]] = set()
        self._group = GroupCommit()

    @property
    def has_many_callers(self) -> bool:
        return self._group.is_active

    def call(
        self,
        items: Sequence[Any],
        deadline: float,
        ended: Callable[[], None] | None = None,
        *,
        may_wait: bool = False,
    ) -> asyncio.Future[list[Any]]:
        """Add items to the next batch. Unless all its calls `may_wait`, it starts in the next iteration.

        `ended` is called when the batch ends, even if the future was cancelled.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[list[Any]] = loop.create_future()
        self._waiting.append(_Call(items, deadline, future, ended))
        self._waiting_items += len(items)
        self._group.begin_call()
        if self._is_flush_due:
            return future
        should_wait = may_wait and self._group.should_wait(len(self._waiting), self._waiting_items)
        if not should_wait or deadline < time.monotonic() + NEAR_DEADLINE_S:
            self._is_flush_due = True
            if self._timer is not None:
                self._timer.cancel()
            loop.call_soon(self._flush)
        elif self._timer is None:
            self._wait_while_growing(0, time.monotonic() + MAX_WAIT_S)
        return future

    def _wait_while_growing(self, previous_calls: int, until_s: float) -> None:
        calls = len(self._waiting)
        if calls > previous_calls and time.monotonic() < until_s:
            self._timer = asyncio.get_running_loop().call_later(
                GAP_S, self._wait_while_growing, calls, until_s
            )
        else:
            self._group.give_up()
            self._flush()

    def _flush(self) -> None:
        calls = self._waiting
        self._waiting = []
        self._waiting_items = 0
        self._is_flush_due = False
        self._timer = None
        groups: defaultdict[int, list[_Call]] = defaultdict(list)
        for call in calls:
            groups[int(call.deadline / DEADLINE_SLICE_S)].append(call)
        for group in groups.values():
            task = asyncio.get_running_loop().create_task(self._serve(group))
            self._serving.add(task)
            task.add_done_callback(self._serving.discard)

    async def _serve(self, calls: list[_Call]) -> None:
        items = [item for call in calls for item in call.items]
        began_s = time.monotonic()
        try:
            results = await self._run_batch(items, min(call.deadline for call in calls))
        except BaseException as error:
            # Always fail the callers, or they would hang. Re-raise unexpected errors so that they are logged.
            _fail(calls, error)
            if not isinstance(error, RaftosError):
                raise
            return
        finally:
            self._group.end_batch(len(calls), began_s, time.monotonic())
            for call in calls:
                if call.ended is not None:
                    call.ended()
        offset = 0
        for call in calls:
            if not call.future.done():
                call.future.set_result(results[offset : offset + len(call.items)])
            offset += len(call.items)


def _fail(calls: list[_Call], error: BaseException) -> None:
    """Fail each call with its own exception object: a shared one would accumulate every traceback."""
    for call in calls:
        if call.future.done():
            continue
        if isinstance(error, RaftosError):
            call.future.set_exception(type(error)(error.message, leader=error.leader))
        elif isinstance(error, Exception):
            bug = f"a bug in raftos: {type(error).__name__}; see the member's log"
            call.future.set_exception(Fault(bug))
        else:
            call.future.cancel()
