"""etcd watches: streams every change from a revision, once and in order.

They read the domain's own history, so whichever member a client resumes at, nothing is missing or doubled. A
watch sleeps until the revision grows. It ends when this member has lost its leader, as the client is better
off elsewhere.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Any

import msgspec

from raftos.api.http.connection import chunk
from raftos.api.http.responses import Outlet
from raftos.errors import Denied, InvalidInput, RaftosError, Unauthorized
from raftos.gateways.etcd import wire
from raftos.member.member import Member
from raftos.rpc.base import MEMBER, Identity
from raftos.state.domains import etcd

MAX_BACKLOG_BYTES = 4 * 1024 * 1024
"""A reader that leaves this much unread is cut off, and resumes from its last revision."""
RANGE = "etcd.range"
"""The query that a login has to be allowed to, from the beginning of a watch to its end."""
LOST_S = 2.0
PROGRESS_S = 10.0
_FILTERS = {"NOPUT": 0, "NODELETE": 1}
_NO_RANGE = {"canceled": True, "cancel_reason": "mvcc: watcher range is empty"}
_DUPLICATE = {"canceled": True, "cancel_reason": "mvcc: duplicate watch ID provided on the WatchStream"}

Header = Callable[[int], dict[str, Any]]


class Watching:
    """All watches of one listener."""

    def __init__(self, member: Member, header: Header) -> None:
        self._member = member
        self._header = header
        self._news = asyncio.Event()
        self._revision = 0
        self._is_closed = False
        member.consensus.on_applied(self._look)
        member.credentials.on_change(self._wake)

    def close(self) -> None:
        self._is_closed = True
        self._news.set()

    def _look(self, _applied_index: int) -> None:
        revision = self._member.machine.tallies[etcd.REVISION]
        if revision != self._revision:
            self._revision = revision
            self._wake()

    def _wake(self) -> None:
        self._news.set()
        self._news = asyncio.Event()

    async def begin(
        self, requests: list[wire.WatchRequest], who: Identity, deadline: float
    ) -> Callable[[Outlet], Awaitable[None]]:
        """Authorize a stream of watches, and return its writer. Raises InvalidInput, Denied, Unavailable."""
        if requests[0].create_request is None:
            raise InvalidInput("etcdserver: a watch begins with create_request")
        if not all(each.create_request or each.cancel_request for each in requests):
            raise InvalidInput("etcdserver: only create_request and cancel_request are supported")
        for request in requests:
            if wanted := request.create_request:
                self._member.allow(who, RANGE, etcd.Range(wanted.key, wanted.range_end))
        [now] = await self._member.query(MEMBER, [etcd.ListLeases()], "linearizable", deadline)
        if isinstance(now, RaftosError):
            raise now

        async def run(outlet: Outlet) -> None:
            tasks = [
                asyncio.create_task(self._follow(outlet, wanted, who, now.revision))
                for wanted in self._register(outlet, requests, now.revision)
            ]
            try:
                with suppress(Unauthorized, Denied):  # The login has ended; the next request reports it.
                    for ended in asyncio.as_completed(tasks):
                        if not await ended:
                            return
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)

        return run

    def _register(
        self, outlet: Outlet, requests: list[wire.WatchRequest], revision: int
    ) -> list[wire.WatchCreate]:
        """Acknowledge each request in order, and return the watches that remain."""
        watches: dict[int, wire.WatchCreate] = {}
        free_ids = (number for number in count() if number not in watches)
        for request in requests:
            if wanted := request.create_request:
                wanted.key = wanted.key or b"\0"  # The lowest possible key.
                if wanted.range_end not in {b"", b"\0"} and wanted.range_end <= wanted.key:
                    self._tell(outlet, wanted, revision, watch_id=-1, created=True, **_NO_RANGE)
                elif wanted.watch_id and wanted.watch_id in watches:
                    self._tell(outlet, wanted, revision, watch_id=-1, created=True, **_DUPLICATE)
                else:
                    wanted.watch_id = wanted.watch_id or next(free_ids)
                    watches[wanted.watch_id] = wanted
                    self._tell(outlet, wanted, revision, created=True)
            elif request.cancel_request and (wanted := watches.pop(request.cancel_request.watch_id, None)):
                self._tell(outlet, wanted, revision, canceled=True)
        return list(watches.values())

    def _tell(self, outlet: Outlet, wanted: wire.WatchCreate, revision: int, **fields: Any) -> None:
        told = wire.filled({"header": self._header(revision), "watch_id": wanted.watch_id, **fields})
        outlet.write(chunk(msgspec.json.encode({"result": told}) + b"\n"))

    async def _follow(self, outlet: Outlet, wanted: wire.WatchCreate, who: Identity, revision: int) -> bool:
        """Stream one watch. Return True if only this watch was cancelled, False if the stream must end."""
        since = wanted.start_revision if wanted.start_revision > 0 else revision + 1
        refused = {_FILTERS.get(str(each), each) for each in wanted.filters}
        told_s = time.monotonic()
        while not self._is_closed and outlet.backlog_bytes < MAX_BACKLOG_BYTES:
            news = self._news
            [page] = await self._member.query(MEMBER, [etcd.Changes(since)], "stale", told_s)
            self._member.still_allow(who, RANGE, etcd.Range(wanted.key, wanted.range_end))
            if isinstance(page, RaftosError) or self._is_lost():
                return False
            if page.compacted:
                self._tell(outlet, wanted, 0, canceled=True, compact_revision=page.compacted)
                return True
            events = [
                wire.change(each, prev=wanted.prev_kv)
                for each in page.changes
                if etcd.holds(wanted.key, wanted.range_end, each.pair.key)
                and (1 if each.pair.version == 0 else 0) not in refused
            ]
            if events:
                self._tell(outlet, wanted, page.revision, events=events)
                told_s = time.monotonic()
            elif wanted.progress_notify and time.monotonic() - told_s > PROGRESS_S:
                self._tell(outlet, wanted, page.revision)
                told_s = time.monotonic()
            since = max(since, page.revision + 1)
            if page.changes:
                await outlet.drained()
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout(LOST_S):
                    await news.wait()
        return False

    def _is_lost(self) -> bool:
        return self._member.reads.age_ms() > LOST_S * 1000
