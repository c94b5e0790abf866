"""etcd watches: streams every change from a revision, once and in order.

Watches read the `etcd` domain's own history, so a client can resume at any member without gaps or duplicates.
A watch sleeps until the revision increases. It ends when this member loses its leader, so that the client
fails over.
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
"""A client with this much unread data is disconnected, and resumes from its last revision."""
RANGE = "etcd.range"
"""The query whose permission a client must retain for as long as its watch runs."""
LOST_S = 2.0
PROGRESS_S = 10.0
_FILTERS = {"NOPUT": 0, "NODELETE": 1}
_NO_RANGE = {"canceled": True, "cancel_reason": "mvcc: watcher range is empty"}
_DUPLICATE = {"canceled": True, "cancel_reason": "mvcc: duplicate watch ID provided on the WatchStream"}

Header = Callable[[int], dict[str, Any]]


class Watches:
    """Serves all watches of one etcd listener."""

    def __init__(self, member: Member, header: Header) -> None:
        self._member = member
        self._header = header
        self._changed = asyncio.Event()
        self._revision = 0
        self._is_closed = False
        member.consensus.on_applied(self._on_applied)
        member.credentials.on_change(self._wake)

    def close(self) -> None:
        self._is_closed = True
        self._changed.set()

    def _on_applied(self, _applied_index: int) -> None:
        revision = self._member.machine.tallies[etcd.REVISION]
        if revision != self._revision:
            self._revision = revision
            self._wake()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def begin(
        self, requests: list[wire.WatchRequest], who: Identity, deadline: float
    ) -> Callable[[Outlet], Awaitable[None]]:
        """Authorize a stream of watches, and return its writer. Raises InvalidInput, Denied, Unavailable."""
        if requests[0].create_request is None:
            raise InvalidInput("etcdserver: a watch begins with create_request")
        if not all(each.create_request or each.cancel_request for each in requests):
            raise InvalidInput("etcdserver: only create_request and cancel_request are supported")
        for request in requests:
            if watch := request.create_request:
                self._member.allow(who, RANGE, etcd.Range(watch.key, watch.range_end))
        [now] = await self._member.query(MEMBER, [etcd.ListLeases()], "linearizable", deadline)
        if isinstance(now, RaftosError):
            raise now

        async def run(outlet: Outlet) -> None:
            tasks = [
                asyncio.create_task(self._follow(outlet, watch, who, now.revision))
                for watch in self._register(outlet, requests, now.revision)
            ]
            try:
                # End the stream if the client loses its access; its next request gets the error.
                with suppress(Unauthorized, Denied):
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
            if watch := request.create_request:
                watch.key = watch.key or b"\0"  # The lowest possible key.
                if watch.range_end not in {b"", b"\0"} and watch.range_end <= watch.key:
                    self._send(outlet, watch, revision, watch_id=-1, created=True, **_NO_RANGE)
                elif watch.watch_id and watch.watch_id in watches:
                    self._send(outlet, watch, revision, watch_id=-1, created=True, **_DUPLICATE)
                else:
                    watch.watch_id = watch.watch_id or next(free_ids)
                    watches[watch.watch_id] = watch
                    self._send(outlet, watch, revision, created=True)
            elif request.cancel_request and (watch := watches.pop(request.cancel_request.watch_id, None)):
                self._send(outlet, watch, revision, canceled=True)
        return list(watches.values())

    def _send(self, outlet: Outlet, watch: wire.WatchCreate, revision: int, **fields: Any) -> None:
        response = wire.encode_fields(
            {"header": self._header(revision), "watch_id": watch.watch_id, **fields}
        )
        outlet.write(chunk(msgspec.json.encode({"result": response}) + b"\n"))

    async def _follow(self, outlet: Outlet, watch: wire.WatchCreate, who: Identity, revision: int) -> bool:
        """Stream one watch. Return True if only this watch was cancelled, False if the stream must end."""
        since = watch.start_revision if watch.start_revision > 0 else revision + 1
        excluded = {_FILTERS.get(str(each), each) for each in watch.filters}
        last_sent_s = time.monotonic()
        while not self._is_closed and outlet.backlog_bytes < MAX_BACKLOG_BYTES:
            changed = self._changed
            [page] = await self._member.query(MEMBER, [etcd.Changes(since)], "stale", last_sent_s)
            self._member.still_allow(who, RANGE, etcd.Range(watch.key, watch.range_end))
            if isinstance(page, RaftosError) or self._has_lost_leader():
                return False
            if page.compacted:
                self._send(outlet, watch, 0, canceled=True, compact_revision=page.compacted)
                return True
            events = [
                wire.change(each, prev=watch.prev_kv)
                for each in page.changes
                if etcd.holds(watch.key, watch.range_end, each.pair.key)
                and (1 if each.pair.version == 0 else 0) not in excluded
            ]
            if events:
                self._send(outlet, watch, page.revision, events=events)
                last_sent_s = time.monotonic()
            elif watch.progress_notify and time.monotonic() - last_sent_s > PROGRESS_S:
                self._send(outlet, watch, page.revision)
                last_sent_s = time.monotonic()
            since = max(since, page.revision + 1)
            if page.changes:
                await outlet.drained()
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout(LOST_S):
                    await changed.wait()
        return False

    def _has_lost_leader(self) -> bool:
        return self._member.reads.age_ms() > LOST_S * 1000
