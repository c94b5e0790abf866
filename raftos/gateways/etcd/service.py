"""The methods of the etcd v3 API, which the JSON and gRPC codecs share.

    codec --> request (wire.py) --> the member --> response (responses.py) --> codec

Requests are authorized like any other (`Member.allow`), by the role and policies of the client's token.
Software that cannot log in needs `etcd_open`, which is limited to loopback.

**Retries.** Until the deadline, a write with an unknown outcome is retried under the same request id. So it
is applied once, and the client does not notice an election.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import cache, lru_cache, partial
from typing import Any, TypeVar

import msgspec

from raftos.errors import (
    Conflict,
    Expired,
    InvalidInput,
    LimitReached,
    OutcomeUnknown,
    Overloaded,
    RaftosError,
    Unauthorized,
    Unavailable,
)
from raftos.gateways.etcd import ranges, responses, wire
from raftos.gateways.etcd.endpoints import Endpoints
from raftos.gateways.etcd.errors import NO_LEADER, NoToken
from raftos.gateways.etcd.responses import Message, Paged
from raftos.gateways.etcd.watch import RANGE, WatchHub
from raftos.member.auth.access import AccessService
from raftos.member.health.alarms import CORRUPT, NO_SPACE
from raftos.member.member import Member
from raftos.member.requests.proposer import Outcome
from raftos.member.requests.queries import Replacement
from raftos.rpc.access import LOGIN, LogIn
from raftos.rpc.base import Identity
from raftos.rpc.cluster import TRANSFER, Transfer
from raftos.security.throttle import AuthThrottle
from raftos.state.command import Command, Query, RequestIds
from raftos.state.domains import etcd
from raftos.state.domains.access import CHANGES
from raftos.state.domains.access.policies import ANONYMOUS
from raftos.state.domains.etcd.queries import read_transaction

# The etcd version reported to clients, which choose features by it. kubeadm 1.34 accepts no older one. From
# 3.5.13, Kubernetes serves consistent lists from its cache, which needs reliable progress requests.
VERSION = "3.5.24"
CLUSTER_VERSION = "3.5.0"

MIN_SIZE_BYTES = 4_096
"""etcdctl 3.6 divides by the reported size."""
BARRIER_S = 0.5
RETRY_S = 0.05
PAGE_S = 60.0
"""The deadline of each further page of a range, whose response has begun."""
ALARMS = {NO_SPACE: 1, CORRUPT: 2}
"""The alarms that etcd has under the same names, mapped to its enum values."""
OPEN_IDENTITY = Identity("etcd", "user", principal=ANONYMOUS)
"""The identity of every client of a listener with `etcd_open`."""

Answer = TypeVar("Answer", bound=msgspec.Struct)
Handler = Callable[[Any, Identity, float], Awaitable[Message | Paged]]
"""Takes the request, the client and a `time.monotonic()` deadline. Raises RaftosError."""


@cache
def _result_decoder(kind: type[msgspec.Struct]) -> Callable[[bytes], Any]:
    return msgspec.msgpack.Decoder(msgspec.defstruct("Result", [("ok", kind)])).decode


class EtcdService:
    """`url` is the address advertised to clients. With `is_open`, no login is required."""

    def __init__(
        self, member: Member, access: AccessService, refusals: AuthThrottle, url: str, *, is_open: bool
    ) -> None:
        self.member = member
        self.refusals = refusals
        self.is_open = is_open
        self.watches = WatchHub(member, self.header)
        self._access = access
        self.endpoints = Endpoints(member, url)
        self._has_caught_up = False
        """Whether a linearizable read has succeeded since startup. Until then, as in etcd, no stale reads."""
        self._term = 0
        self._ids = RequestIds()
        member.consensus.on_applied(self._forget_term)

    async def identify(self, token: str, deadline: float) -> Identity:
        """Raises InvalidInput without a token, Unauthorized, Unavailable."""
        if self.is_open:
            return self.member.credentials.with_grants(OPEN_IDENTITY)
        if not (token := token.removeprefix("Bearer ")):
            raise NoToken("etcdserver: user name is empty")
        try:
            return await self.member.identify(token, deadline)
        except Unauthorized:
            raise Unauthorized("etcdserver: invalid auth token") from None

    async def current_revision(self, deadline: float) -> int:
        """Return a revision that includes every acknowledged write. Raises Unavailable."""
        self.member.trust.require()
        await self.member.consensus.read_barrier(deadline)
        return self.watches.latest

    async def commit(self, who: Identity, command: Command, kind: type[Answer], deadline: float) -> Answer:
        """Commit a command and return its result. Raises its error."""
        [result] = await self.commit_all(who, [command], kind, deadline)
        if isinstance(result, RaftosError):
            raise result
        return result

    async def commit_all(
        self, who: Identity, commands: Sequence[Command], kind: type[Answer], deadline: float
    ) -> list[Answer | RaftosError]:
        """Commit commands together, retrying each under one request id until the deadline."""
        now_ms = self.member.consensus.cluster_time_ms()
        writes = [(self._ids.mint(now_ms), command) for command in commands]
        outcomes = await self.member.submit(who, writes, deadline)
        retries = {
            at: self._retry(who, *writes[at], outcome, deadline)
            for at, outcome in enumerate(outcomes)
            if isinstance(outcome, RaftosError)
        }
        if retries:
            for at, outcome in zip(retries, await asyncio.gather(*retries.values()), strict=True):
                outcomes[at] = outcome
        decode = _result_decoder(kind)
        return [each if isinstance(each, RaftosError) else decode(each).ok for each in outcomes]

    async def _retry(
        self, who: Identity, request_id: bytes, command: Command, outcome: Outcome, deadline: float
    ) -> Outcome:
        """Return the final outcome of a command whose first attempt has failed."""
        consensus = self.member.consensus
        is_first = True
        doubt: OutcomeUnknown | None = None
        while isinstance(outcome, RaftosError):
            is_busy = isinstance(outcome, LimitReached) and outcome.message == etcd.BUSY
            if isinstance(outcome, Expired) and is_first:
                # This member's replicated clock has been stale since startup. Wait until it has applied the
                # rejected entry, which updates that clock.
                try:
                    await consensus.read_barrier(deadline)
                except RaftosError as error:
                    return error
                request_id = self._ids.mint(consensus.cluster_time_ms())
            elif isinstance(outcome, Overloaded):
                return doubt or outcome
            elif not (is_busy or isinstance(outcome, Unavailable)) or time.monotonic() + RETRY_S >= deadline:
                return outcome
            else:
                await asyncio.sleep(RETRY_S)
                if is_busy:  # The rejection is the recorded result of this request id.
                    request_id = self._ids.mint(consensus.cluster_time_ms())
            is_first = False
            doubt = outcome if isinstance(outcome, OutcomeUnknown) else doubt
            [outcome] = await self.member.submit(who, [(request_id, command)], deadline)
        return outcome

    async def query(self, who: Identity, query: Query, deadline: float, *, stale: bool = False) -> Any:
        [found] = await self.query_all(who, [query], deadline, stale=stale)
        if isinstance(found, RaftosError):
            raise found
        return found

    async def query_all(
        self,
        who: Identity,
        queries: Sequence[Query],
        deadline: float,
        *,
        stale: bool,
        answer: Replacement | None = None,
    ) -> list[Any | RaftosError]:
        """Return each query's result or error. `answer` is as in `Member.query`."""
        is_stale = stale and self._has_caught_up
        results = await self.member.query(
            who, queries, "stale" if is_stale else "linearizable", deadline, answer=answer
        )
        self._has_caught_up = self._has_caught_up or not all(
            isinstance(each, RaftosError) for each in results
        )
        return results

    def _forget_term(self, _applied_index: int) -> None:
        self._term = 0

    def header(self, revision: int) -> Message:
        config = self.member.config
        self._term = self._term or self.member.consensus.status().term
        return {
            "cluster_id": _etcd_id(config.cluster_id),
            "member_id": _etcd_id(config.member_id),
            "revision": revision,
            "raft_term": self._term,
        }

    # Keys

    async def range(self, request: wire.RangeRequest, who: Identity, deadline: float) -> Message | Paged:
        query = ranges.paged(etcd.Range(**wire.range_fields(request)))
        found = await self.query(who, query, deadline, stale=request.serializable)

        async def read(page: Query) -> Any:
            return await self.query(who, page, time.monotonic() + PAGE_S, stale=True)

        return await ranges.response(query, found, self.header, read, self.member)

    async def put(self, request: wire.PutRequest, who: Identity, deadline: float) -> Message:
        return await self._run_single_op(who, wire.put_step(request), deadline)

    async def delete(self, request: wire.DeleteRangeRequest, who: Identity, deadline: float) -> Message:
        return await self._run_single_op(who, wire.remove_step(request), deadline)

    async def _run_single_op(self, who: Identity, step: etcd.Put | etcd.Remove, deadline: float) -> Message:
        """Run a put or delete as a one-operation transaction, and return that operation's response."""
        done = await self.commit(who, wire.alone(step), etcd.Done, deadline)
        return responses.only_outcome(done, self.header(done.revision))

    async def txn(self, request: wire.TxnRequest, who: Identity, deadline: float) -> Message:
        txn = wire.transaction(request)
        if not txn.is_read_only:
            done = await self.commit(who, txn, etcd.Done, deadline)
        else:
            self._allow_reads(who, txn)
            txn.validate_up_to(wire.MAX_OPERATIONS)
            if self._has_caught_up and wire.is_serializable(request):
                self.member.trust.require()
            else:
                await self.current_revision(deadline)
                self._has_caught_up = True
            self._allow_reads(self.member.authorizer.current(who), txn)
            async with self.member.admission.scanning(who, deadline):
                _, done = await self.member.read_at_once(partial(read_transaction, txn=txn))
        return responses.transaction(done, self.header(done.revision))

    def _allow_reads(self, who: Identity, txn: etcd.Txn) -> None:
        self.member.allow(who, RANGE)
        for part in (*txn.steps, *(each for branch in txn.branches for each in branch.compare)):
            if not isinstance(part, etcd.Nested | etcd.Put):
                self.member.allow(who, RANGE, etcd.Range(part.key, part.range_end))

    async def compact(self, request: wire.CompactionRequest, who: Identity, deadline: float) -> Message:
        done = await self.commit(who, etcd.Compact(request.revision), etcd.Reached, deadline)
        return {"header": self.header(done.revision)}

    # Leases

    async def grant(self, request: wire.LeaseRequest, who: Identity, deadline: float) -> Message:
        lease = request.ID or new_lease_id()
        made = await self.commit(who, etcd.Grant(lease, request.TTL), etcd.Lease, deadline)
        return {"header": self.header(made.revision), "ID": made.id, "TTL": made.ttl_s}

    async def renew(self, request: wire.LeaseRequest, who: Identity, deadline: float) -> Message:
        [renewed] = await self.renew_all([request], who, deadline)
        if isinstance(renewed, RaftosError):
            raise renewed
        return renewed

    async def renew_all(
        self, requests: Sequence[wire.LeaseRequest], who: Identity, deadline: float
    ) -> list[Message | RaftosError]:
        leases = await self.commit_all(who, [etcd.Renew(each.ID) for each in requests], etcd.Lease, deadline)
        return [
            lease
            if isinstance(lease, RaftosError)
            else {"header": self.header(lease.revision), "ID": request.ID, "TTL": lease.ttl_s}
            for request, lease in zip(requests, leases, strict=True)
        ]

    async def revoke(self, request: wire.LeaseRequest, who: Identity, deadline: float) -> Message:
        done = await self.commit(who, etcd.Revoke(request.ID), etcd.Reached, deadline)
        return {"header": self.header(done.revision)}

    async def lease(self, request: wire.LeaseRequest, who: Identity, deadline: float) -> Message:
        now_ms = self.member.consensus.cluster_time_ms()
        lease: etcd.Lease = await self.query(who, etcd.ShowLease(request.ID, now_ms), deadline)
        return {
            "header": self.header(lease.revision),
            "ID": lease.id,
            "TTL": lease.ttl_s,
            "grantedTTL": lease.granted_s,
            "keys": lease.keys if request.keys else None,
        }

    async def leases(self, _: object, who: Identity, deadline: float) -> Message:
        found: etcd.Leases = await self.query(who, etcd.ListLeases(), deadline)
        leases = responses.Repeated(lambda each: {"ID": each}, found.ids)
        return {"header": self.header(found.revision), "leases": leases}

    # Maintenance and membership

    async def status(self, _: wire.Nothing, who: Identity, _deadline: float) -> Message:
        self.member.allow(who, "status")
        status = self.member.consensus.status()
        size_bytes = max(MIN_SIZE_BYTES, self.member.machine.tallies["state.bytes"])
        return {
            "header": self.header(self.watches.latest),
            "version": VERSION,
            "dbSize": size_bytes,
            "leader": _etcd_id(status.leader_id) if status.leader_id else 0,
            "errors": [] if status.leader_id else [NO_LEADER],
            "raftIndex": status.commit_index,
            "raftTerm": status.term,
            "raftAppliedIndex": status.applied_index,
            "dbSizeInUse": size_bytes,
        }

    async def alarms(self, request: wire.AlarmRequest, who: Identity, _deadline: float) -> Message:
        self.member.allow(who, "status")
        if request.action not in {0, "GET"}:
            raise InvalidInput("etcdserver: alarms can only be listed; raftos raises and clears them itself")
        found = [
            {"memberID": self._member_id(each.node or self.member.config.name), "alarm": each.alarm}
            for each in self.member.alarms()
            if each.alarm in ALARMS and request.alarm in {0, "NONE", each.alarm, ALARMS[each.alarm]}
        ]
        return {"header": self.header(self.watches.latest), "alarms": found}

    async def defragment(self, _: wire.Nothing, who: Identity, _deadline: float) -> Message:
        """Succeed, since the state reuses its free pages. `raftos node compact` shrinks the file."""
        self.member.allow(who, "status")
        return {"header": self.header(self.watches.latest)}

    async def move_leader(self, request: wire.MoveLeaderRequest, who: Identity, deadline: float) -> Message:
        await self.member.authorizer.authorize(who, TRANSFER.name, request, deadline)
        names = {_etcd_id(member_id): each.name for member_id, each in self.member.roster.records().items()}
        if (target := names.get(request.targetID)) is None:
            raise Conflict("etcdserver: bad leader transferee")
        await self.member.roster.transfer(target, deadline)
        self.member.writes.done(who, TRANSFER.name, Transfer(target), None)
        return {"header": self.header(self.watches.latest)}

    async def serving_members(self, _: wire.Nothing, _who: Identity, deadline: float) -> Message:
        """List this member and all others that have recently announced an etcd listener."""
        members = [
            {"ID": self._member_id(name), "name": name, "peerURLs": [url], "clientURLs": [url]}
            for name, url in sorted((await self.endpoints.current(deadline)).items())
        ]
        return {"header": self.header(0), "members": members}

    async def all_members(self, _: wire.Nothing, who: Identity, deadline: float) -> Message:
        """List the cluster's members, each with the last etcd listener that it announced, if any."""
        self.member.allow(who, "status")
        if self.member.consensus.status().has_quorum:
            with suppress(Unavailable):  # Clients of 3.5 expect a current list, and older ones any list.
                await self.member.consensus.read_barrier(min(deadline, time.monotonic() + BARRIER_S))
        urls = self.endpoints.last_known | await self.endpoints.current(deadline)
        members = [
            {
                "ID": _etcd_id(member_id),
                "name": each.name,
                "peerURLs": [f"raftos://{each.peer_address}"],
                "clientURLs": [urls[each.name]] if each.name in urls else [],
            }
            for member_id, each in sorted(self.member.roster.records().items(), key=lambda item: item[1].name)
        ]
        return {"header": self.header(0), "members": members}

    def _member_id(self, name: str) -> int:
        ids = {record.name: member_id for member_id, record in self.member.roster.records().items()}
        return _etcd_id(ids.get(name, name))

    async def auth_status(self, _: wire.Nothing, who: Identity, _deadline: float) -> Message:
        self.member.allow(who, "status")
        return {
            "header": self.header(self.watches.latest),
            "enabled": not self.is_open,
            "authRevision": self.member.machine.tallies[CHANGES] + 1,
        }

    async def authenticate(
        self, request: wire.Authenticate, who: Identity, deadline: float, *, is_shared: bool = False
    ) -> Message:
        """Log in. With `is_shared`, all such logins of a user get one token, so that they do not pile up."""
        if self.is_open:
            raise Conflict("etcdserver: authentication is not enabled")
        login = LogIn(request.name, request.password)
        try:
            token = await (
                self._access.shared_token_for(login, who.address, deadline)
                if is_shared
                else self._access.token_for(login, None, who.address, deadline)
            )
        except Unauthorized as error:
            self.refusals.note("credential", who.address, error.message)
            raise InvalidInput("etcdserver: authentication failed, invalid user ID or password") from None
        self.member.writes.done(who, LOGIN.name, login, None)
        return {"header": self.header(self.watches.latest), "token": str(token)}


def with_address(who: Identity, address: str) -> Identity:
    """Add the client's address for the audit log. As in the native API, viewers and users have none."""
    return who if who.role in {"viewer", "user"} else msgspec.structs.replace(who, address=address)


def new_lease_id() -> int:
    return secrets.randbelow(2**62) + 1


@lru_cache
def _etcd_id(name: str) -> int:
    """Derive an etcd-style id from a name: 64 bits, nonzero, and stable across restarts."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "big") | 1
