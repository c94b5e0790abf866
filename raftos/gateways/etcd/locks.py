"""etcd's Lock and Election services, built from transactions and watches that run as the client.

As in clientv3's `concurrency` package, each contender writes the key `NAME/LEASE`. The oldest key holds the
lock or leads, and each other contender watches the key before its own.

A failed call deletes its key, possibly after the client has retried at another member. So every call writes
the key, succeeds only if that write is the latest, and deletes the key only if that write is the latest.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import closing
from typing import NamedTuple

import structlog

from raftos.errors import InvalidInput, LimitReached, NotFound, RaftosError, Unavailable
from raftos.gateways.etcd import responses, wire
from raftos.gateways.etcd.errors import NO_LEADER, LockFailed
from raftos.gateways.etcd.responses import Message
from raftos.gateways.etcd.service import EtcdService, new_lease_id
from raftos.gateways.etcd.watch import RANGE
from raftos.member.member import Member
from raftos.rpc.base import MEMBER, Identity
from raftos.state.domains import etcd

DEFAULT_TTL_S = 60
STEP_S = 7.0
"""The deadline of each read or write of a call that waits."""

# How long a failed call tries to delete its key, and how long that may delay the member's stop.
CLEANUP_S = 60.0
CLOSE_S = 2.0

LOST_S = 3.0
"""A wait ends when this member has had no leader for this long, so that the client fails over."""
EXPIRED = "mutex: session is expired"
_TXN = "etcd.txn"

_log = structlog.get_logger(__name__)


class _Entry(NamedTuple):
    """A call's key in the queue. `mod` is the revision of the call's write."""

    key: bytes
    lease: int
    created: int
    mod: int
    is_first: bool


class LockService:
    """`lock` and `campaign` ignore the deadline: they wait until they are cancelled or their lease ends."""

    def __init__(self, service: EtcdService) -> None:
        self._service = service
        self._member = service.member
        self._cleanups: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        if self._cleanups:
            await asyncio.wait(self._cleanups, timeout=CLOSE_S)
        for task in self._cleanups:
            task.cancel()

    async def lock(self, request: wire.LockRequest, who: Identity, _deadline: float) -> Message:
        entry, revision = await self._acquire(wire.CampaignRequest(request.name, request.lease), who)
        return {"header": self._service.header(revision), "key": entry.key}

    async def unlock(self, request: wire.UnlockRequest, who: Identity, deadline: float) -> Message:
        done = await self._commit(who, etcd.Branch(success=(etcd.Remove(request.key),)), deadline)
        return {"header": self._service.header(done.revision)}

    async def campaign(self, request: wire.CampaignRequest, who: Identity, _deadline: float) -> Message:
        entry, revision = await self._acquire(request, who)
        leader = {"name": request.name, "key": entry.key, "rev": entry.created, "lease": entry.lease}
        return {"header": self._service.header(revision), "leader": leader}

    async def proclaim(self, request: wire.ProclaimRequest, who: Identity, deadline: float) -> Message:
        leader = self._leader_key(request, who)
        put = etcd.Put(leader.key, request.value, leader.lease, keep_lease=not leader.lease)
        done = await self._commit(who, _if_created(leader.rev, put), deadline)
        if not done.branches[0].succeeded:
            raise LockFailed("election: not leader")
        return {"header": self._service.header(done.revision)}

    async def resign(self, request: wire.ResignRequest, who: Identity, deadline: float) -> Message:
        leader = self._leader_key(request, who)
        done = await self._commit(who, _if_created(leader.rev, etcd.Remove(leader.key)), deadline)
        return {"header": self._service.header(done.revision)}

    async def leader(self, request: wire.LeaderRequest, who: Identity, deadline: float) -> Message:
        found = await self._service.query(who, oldest_key(request.name), deadline)
        if not found.pairs:
            raise LockFailed("election: no leader")
        return {"header": self._service.header(found.revision), "kv": responses.pair(found.pairs[0])}

    async def observe(self, name: bytes, who: Identity) -> AsyncIterator[Message]:
        """Yield the leader and each change of it, in order. Compacted changes are skipped."""
        revision = 0
        sent = None
        while True:
            try:
                found = await self._read(who, oldest_key(name, revision))
            except InvalidInput as error:
                if error.message != etcd.IS_COMPACTED:
                    raise
                revision = 0
                continue
            revision = revision or found.revision
            if found.pairs and found.pairs[0] != sent:
                sent = found.pairs[0]
                yield {"header": self._service.header(revision), "kv": responses.pair(sent)}
            watch = wire.WatchCreate(found.pairs[0].key) if found.pairs else wire.WatchCreate(*_span(name))
            revision = await self._next_change(who, [watch], revision)

    def _leader_key(self, request: wire.ResignRequest, who: Identity) -> wire.LeaderKey:
        self._member.allow(who, _TXN)
        if request.leader is None:
            raise LockFailed('"leader" field must be provided')
        return request.leader

    async def _acquire(self, request: wire.CampaignRequest, who: Identity) -> tuple[_Entry, int]:
        """Return the call's entry, and a revision at which it is the oldest."""
        # The write outlives a cancellation, because the cleanup needs its result.
        write = asyncio.create_task(self._enqueue(request, who), name="etcd lock")
        try:
            await asyncio.wait([write])
            entry = write.result()
            return entry, entry.mod if entry.is_first else await self._wait(request.name, entry, who)
        except BaseException:
            cleanup = asyncio.create_task(self._withdraw(write), name="etcd unlock")
            self._cleanups.add(cleanup)
            cleanup.add_done_callback(self._cleanups.discard)
            raise

    async def _enqueue(self, request: wire.CampaignRequest, who: Identity) -> _Entry:
        lease = request.lease or new_lease_id()
        deadline = time.monotonic() + STEP_S
        put = etcd.Put(b"%b/%x" % (request.name, lease), request.value, lease, prev=True)
        find = etcd.Find(
            *_span(request.name), limit=1, sort_target="created", sort_order="ascend", keys_only=True
        )
        branch = etcd.Branch(success=(put, find))
        if not request.lease:
            self._member.allow(who, _TXN, etcd.Txn((branch,)))
            await self._service.grant(wire.LeaseRequest(lease, DEFAULT_TTL_S), who, deadline)
        done = await self._commit(who, branch, deadline)
        wrote, found = done.branches[0].outcomes
        assert isinstance(wrote, etcd.Wrote)
        assert isinstance(found, etcd.Found)
        created = wrote.prev.created if wrote.prev else done.revision
        return _Entry(put.key, lease, created, done.revision, found.pairs[0].key == put.key)

    async def _wait(self, name: bytes, entry: _Entry, who: Identity) -> int:
        own_and_previous = etcd.Range(
            *_span(name), limit=2, sort_target="created", sort_order="descend", keys_only=True,
            max_created=entry.created,
        )  # fmt: skip
        while True:
            found = await self._read(who, own_and_previous)
            if not any(each.key == entry.key for each in found.pairs):
                raise LockFailed(EXPIRED)
            if len(found.pairs) == 1:
                break
            watches = [wire.WatchCreate(each.key, filters=["NOPUT"]) for each in found.pairs]
            await self._next_change(who, watches, found.revision)
        if found.pairs[0].mod == entry.mod:
            return found.revision
        touch = _if_created(entry.created, etcd.Put(entry.key, keep_value=True, keep_lease=True))
        done = await self._commit(self._member.still_allow(who, _TXN), touch, time.monotonic() + STEP_S)
        if not done.branches[0].succeeded:
            raise LockFailed(EXPIRED)
        return done.revision

    async def _withdraw(self, write: asyncio.Task[_Entry]) -> None:
        """Delete a failed call's key as the member, because the client may have lost its access."""
        try:
            entry = await write
        except RaftosError:
            return  # If the write was applied after all, its key ends with the lease.
        if entry.is_first and entry.created < entry.mod:
            return  # The lease held the lock before this call.
        unchanged = etcd.Compare(entry.key, "mod", "=", entry.mod)
        delete = etcd.Branch((unchanged,), (etcd.Remove(entry.key),))
        try:
            await self._commit(MEMBER, delete, time.monotonic() + CLEANUP_S)
        except RaftosError as error:
            _log.warning("cannot delete an etcd lock's key; it ends with its lease", reason=error.message)

    async def _commit(self, who: Identity, branch: etcd.Branch, deadline: float) -> etcd.Done:
        try:
            return await self._service.commit(who, etcd.Txn((branch,)), etcd.Done, deadline)
        except (InvalidInput, NotFound) as error:
            raise LockFailed(error.message) from None

    async def _read(self, who: Identity, query: etcd.Range) -> etcd.Found:
        who = self._member.still_allow(who, RANGE)
        deadline = time.monotonic() + STEP_S
        found: etcd.Found = await self._service.query(who, query, deadline, stale=query.revision > 0)
        return found

    async def _next_change(self, who: Identity, watches: list[wire.WatchCreate], after: int) -> int:
        """Wait for the first event after a revision. Return its revision, or 0 after a compaction."""
        sink = _FirstEvent(self._member)
        with closing(self._service.watches.open(sink, who)) as stream:
            stream.ended.add_done_callback(lambda ended: sink.finish(ended.result() or 0))
            for watch in watches:
                stream.authorize(watch)
                stream.create(watch, after)
            outcome = await sink.outcome
            if isinstance(outcome, RaftosError):
                raise outcome
            return outcome


class _FirstEvent:
    """A watch sink that retains only the revision of its first event."""

    is_full = False

    def __init__(self, member: Member) -> None:
        self._member = member
        self.outcome: asyncio.Future[int | RaftosError] = asyncio.get_running_loop().create_future()

    def finish(self, outcome: int | RaftosError) -> None:
        if not self.outcome.done():
            self.outcome.set_result(outcome)

    @staticmethod
    def encode_event(event: Message) -> bytes:
        return int.to_bytes(event["kv"]["mod_revision"], 8)

    def send(self, response: Message, blocks: Sequence[bytes]) -> None:
        if blocks:
            self.finish(int.from_bytes(blocks[0][:8]))
        elif reason := response.get("cancel_reason"):
            self.finish(LimitReached(reason))
        elif response.get("canceled"):
            self.finish(0)

    def send_to_each(self, header: Message, watch_ids: Sequence[int], block: bytes) -> None:
        self.send({"header": header}, [block])

    async def drained(self) -> None:
        """This sink is never full."""

    def check(self) -> None:
        self._member.trust.require()
        if self._member.reads.out_of_contact_ms() > LOST_S * 1000:
            raise Unavailable(NO_LEADER)


def oldest_key(name: bytes, revision: int = 0) -> etcd.Range:
    return etcd.Range(*_span(name), revision, limit=1, sort_target="created", sort_order="ascend")


def _span(name: bytes) -> tuple[bytes, bytes]:
    return name + b"/", name + b"0"


def _if_created(revision: int, step: etcd.Put | etcd.Remove) -> etcd.Branch:
    return etcd.Branch((etcd.Compare(step.key, "created", "=", revision),), (step,))
