"""Batches the calls made in one iteration of the event loop.

Sixty-four clients with one write each then share one proposal, and sixty-four readers one read barrier. Calls
with distant deadlines go in separate batches, so that a short deadline does not cut the others short. Each
caller gets its own results, or its own exception.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from raftos.errors import Fault, RaftosError

DEADLINE_SLICE_S = 0.02
"""Calls whose deadlines fall in the same window of this length share a batch, with the earliest deadline."""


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
        self._serving: set[asyncio.Task[None]] = set()

    def call(
        self, items: Sequence[Any], deadline: float, ended: Callable[[], None] | None = None
    ) -> asyncio.Future[list[Any]]:
        """`ended` is called when the batch ends, even if the future was cancelled."""
        loop = asyncio.get_running_loop()
        if not self._waiting:
            # Defer the flush, so that calls from the same loop iteration share a batch.
            loop.call_soon(self._flush)
        future: asyncio.Future[list[Any]] = loop.create_future()
        self._waiting.append(_Call(items, deadline, future, ended))
        return future

    def _flush(self) -> None:
        calls = self._waiting
        self._waiting = []
        groups: defaultdict[int, list[_Call]] = defaultdict(list)
        for call in calls:
            groups[int(call.deadline / DEADLINE_SLICE_S)].append(call)
        for group in groups.values():
            task = asyncio.get_running_loop().create_task(self._serve(group))
            self._serving.add(task)
            task.add_done_callback(self._serving.discard)

    async def _serve(self, calls: list[_Call]) -> None:
        items = [item for call in calls for item in call.items]
        try:
            results = await self._run_batch(items, min(call.deadline for call in calls))
        except BaseException as error:
            # Always fail the callers, or they would hang. Re-raise unexpected errors so that they are logged.
            _fail(calls, error)
            if not isinstance(error, RaftosError):
                raise
            return
        finally:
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
