"""Reads this member's state, after authorization.

The linearizable queries of one loop iteration share one read barrier. A point query (one row by its key) runs
on the event loop, and a scan on the reader thread; docs/decisions/point-reads.md gives the reason.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Literal, TypeVar, TypeVarTuple

from raftos.consensus.base import Consensus
from raftos.errors import (
    RaftosError,
)
from raftos.member.health.trust import StateTrust
from raftos.member.requests.batcher import CallBatcher
from raftos.member.requests.freshness import Freshness
from raftos.member.requests.queries import Admitted, answer_all
from raftos.state import events
from raftos.state.command import Command, Query
from raftos.state.machine import Machine, Reader

Given = TypeVarTuple("Given")
Value = TypeVar("Value")
Consistency = Literal["linearizable", "stale"]
Wants = Callable[[dict[str, Any]], bool]


class StateReads:
    def __init__(self, consensus: Consensus, machine: Machine, trust: StateTrust) -> None:
        self._consensus = consensus
        self._machine = machine
        self._trust = trust
        self._loop_reader = machine.local_reader()
        self._thread_reader = machine.reader()
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="reader")
        self._reads = CallBatcher(self._answer_behind_barrier)
        stored_age_s = time.time() - (machine.time_ms + machine.ahead_ms) / 1000
        self._freshness = Freshness(time.monotonic() - max(0.0, stored_age_s))
        consensus.on_applied(self._note_freshness)

    def query_now(self, query: Query) -> Any | RaftosError:
        """Run a small query on the local state without waiting; returns its result or its error."""
        return answer_all(self._loop_reader, [query])[0]

    async def answer(
        self, queries: Sequence[Admitted], consistency: Consistency, deadline: float
    ) -> list[Any | RaftosError]:
        try:
            self._trust.require()
            if consistency == "stale":
                return await self._answer_queries(queries)
            return await self._reads.call(queries, deadline)
        except RaftosError as error:
            return [error] * len(queries)

    async def due(self, now_ms: int) -> list[Command]:
        """What the domains want proposed because it is `now_ms` of cluster time; from this member's state."""
        return await self._scan(Reader.due, now_ms)

    async def past_events(
        self, after_revision: int, most_bytes: int, wants: Wants | None = None
    ) -> events.Page:
        """The events kept after a revision, about `most_bytes` of them. Raises NotReady.

        With `wants`, those it accepts come with what they are about, while that is still there.
        """
        self._trust.require()
        return await self._scan(Reader.events, after_revision, most_bytes, wants)

    def latest_events(self, after_revision: int, most_bytes: int, wants: Wants | None = None) -> events.Page:
        """The same without waiting: up to the last one applied, unless it says that there are more."""
        self._trust.require()
        return self._loop_reader.events(after_revision, most_bytes, wants)

    async def read_at_once(self, read: Callable[[sqlite3.Connection], Value]) -> tuple[int, Value]:
        """Read several things from one state of this member; the result has its revision. Raises NotReady."""
        return await self._scan(lambda reader: reader.at_once(read))

    def read_now(self, read: Callable[[sqlite3.Connection], Value]) -> Value:
        """Read a few rows by their keys, without waiting. Raises NotReady."""
        return self._loop_reader.at_once(read)[1]

    def age_ms(self) -> int:
        """How long ago this member last knew itself in touch with a leader and fully applied."""
        self._note_freshness(0)
        return int((time.monotonic() - self._freshness.fresh_s) * 1000)

    async def _answer_behind_barrier(
        self, queries: list[Admitted], deadline: float
    ) -> list[Any | RaftosError]:
        await self._consensus.read_barrier(deadline)
        return await self._answer_queries(queries)

    async def _answer_queries(self, queries: Sequence[Admitted]) -> list[Any | RaftosError]:
        if all(query.point for query in queries):
            if len(queries) == 1:
                return answer_all(self._loop_reader, queries)
            with self._loop_reader.together():
                return answer_all(self._loop_reader, queries)
        return await self._scan(answer_all, queries)

    async def _scan(self, read: Callable[[Reader, *Given], Value], *given: *Given) -> Value:
        """Read on the thread, whose connection sees only saved entries; with a full disk, on the loop."""
        if self._machine.is_save_failing or self._machine.try_save():
            await asyncio.sleep(0)  # A caller that reads page after page must not block consensus.
            return read(self._loop_reader, *given)
        return await asyncio.get_running_loop().run_in_executor(
            self._thread, read, self._thread_reader, *given
        )

    def _note_freshness(self, _applied_index: int) -> None:
        self._freshness.observe(self._consensus.status(), time.monotonic())

    def close(self) -> None:
        self._thread.shutdown(cancel_futures=True)
        self._thread_reader.close()
        self._loop_reader.close()
