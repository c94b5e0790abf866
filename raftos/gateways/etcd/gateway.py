"""The etcd v3 API as JSON over HTTP, on a separate listener.

    request --> authenticate --> wire.py --> the `etcd` domain, through the member --> wire.py --> response

Requests are authorized like any other (`Member.allow`), by the role of the token's login. Software that
cannot log in needs `etcd_open`, which is limited to loopback and still rejects requests from web pages.

**Deadlines.** etcd clients fail over to another member after a few seconds, so the gateway always responds
before that. Until the deadline, a write with an unknown outcome is retried under the same request id, so it
is applied once.

**Discovery.** Each member announces its etcd listener in a beacon, because listeners are not part of the
replicated state.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

import msgspec
import structlog

from raftos.api.http.connection import Request, Shortcut
from raftos.api.http.responses import Response, StreamResponse
from raftos.errors import (
    Conflict,
    Denied,
    Expired,
    Fault,
    InvalidInput,
    NotFound,
    RaftosError,
    Unauthorized,
    Unavailable,
)
from raftos.gateways.etcd import ranges, wire
from raftos.gateways.etcd.errors import NoToken, refusal
from raftos.gateways.etcd.watch import Watches
from raftos.member.auth.access import AccessService
from raftos.member.health.alarms import CORRUPT, NO_SPACE
from raftos.member.member import Member
from raftos.rpc.access import LOGIN, LogIn
from raftos.rpc.base import Identity
from raftos.security.throttle import AuthThrottle
from raftos.state.command import Command, Query, new_request_id
from raftos.state.domains import etcd
from raftos.state.domains.access.policies import ANONYMOUS

VERSION = "3.4.23"
"""The etcd version reported to clients, which choose features by it. Later features are not supported."""
DEADLINE_S = 2.5
RETRY_S = 0.05
TOPIC, BEACON_MS = "raftos/etcd", 60_000
PREFIXES = ("/v3/", "/v3beta/", "/v3alpha/")
STREAMS = {"watch", "lease/keepalive"}
"""The routes that accept several messages in one body."""
ALARMS = {NO_SPACE: 1, CORRUPT: 2}
"""The alarms that etcd has under the same names, mapped to its enum values."""
OPEN = {"cluster/member/list", "auth/authenticate"}
"""Routes that ignore the token. Patroni lists members before it logs in, and after an outage it does so with
an expired token.
"""
OPEN_IDENTITY = Identity("etcd", "user", principal=ANONYMOUS)
"""The identity of every client of a listener with `etcd_open`."""

Json = dict[str, Any]
Wanted = TypeVar("Wanted", bound=msgspec.Struct)
Handler = Callable[[Any, Identity, float], Awaitable[Json | Response]]

_log = structlog.get_logger(__name__)


class Gateway:
    """The etcd API, as an application for `Server` (raftos/api/server.py).

    `url` is the address advertised to clients. With `is_open`, no login is required.
    """

    def __init__(
        self, member: Member, access: AccessService, refusals: AuthThrottle, url: str, *, is_open: bool
    ) -> None:
        self.refusals = refusals
        self.repeated: Shortcut | None = None
        self._member = member
        self._access = access
        self._url = url
        self._is_open = is_open
        self._has_caught_up = False
        """Whether a linearizable read has succeeded since startup. Until then, as in etcd, no stale reads."""
        self._watches = Watches(member, self._header)
        self._cluster = _etcd_id(member.config.cluster_id)
        self._routes: dict[str, tuple[type[msgspec.Struct], Handler]] = {
            "kv/range": (wire.RangeRequest, self._range),
            "kv/put": (wire.PutRequest, self._put),
            "kv/deleterange": (wire.DeleteRangeRequest, self._delete),
            "kv/txn": (wire.TxnRequest, self._txn),
            "kv/compaction": (wire.CompactionRequest, self._compact),
            "lease/grant": (wire.LeaseRequest, self._grant),
            "maintenance/alarm": (wire.AlarmRequest, self._alarms),
            "maintenance/status": (wire.Nothing, self._status),
            "cluster/member/list": (wire.Nothing, self._members),
            "auth/authenticate": (wire.Authenticate, self._authenticate),
        }
        for name, handler in (
            ("revoke", self._revoke),
            ("timetolive", self._lease),
            ("leases", self._leases),
        ):
            self._routes[f"lease/{name}"] = self._routes[f"kv/lease/{name}"] = (wire.LeaseRequest, handler)

    def announce(self) -> None:
        """Announce this listener's URL to the other members. Call this at least once a minute."""
        self._member.beacons.announce(TOPIC, self._member.config.name, self._url, BEACON_MS)

    def close(self) -> None:
        self._watches.close()

    # Request handling.

    async def answer(self, request: Request) -> Response:
        try:
            return await self._answer(request)
        except RaftosError as error:
            if isinstance(error, Unauthorized | Denied):
                self.refusals.note("credential", request.remote, error.message)
            return refusal(error)
        except Exception as error:  # noqa: BLE001 - a bug must not break the connection
            _log.exception("internal error while serving an etcd request", path=request.path)
            return refusal(Fault(f"etcdserver: a bug in raftos: {type(error).__name__}"))

    async def _answer(self, request: Request) -> Response:
        if request.path in {"/version", "/health"}:
            return _json(
                await self._health()
                if request.path == "/health"
                else {"etcdserver": VERSION, "etcdcluster": VERSION}
            )
        prefix = next((each for each in PREFIXES if request.path.startswith(each)), None)
        name = request.path.removeprefix(prefix or "")
        deadline = time.monotonic() + DEADLINE_S
        if prefix is None or (name not in STREAMS and name not in self._routes):
            raise NotFound("Not Found")
        who = await self._identify(request, name, deadline)
        self._member.rate_limiter.admit(who)
        if name == "watch":
            run = await self._watches.begin(wire.read_stream(request.body, wire.WatchRequest), who, deadline)
            return StreamResponse(200, b"", run=run)
        if name == "lease/keepalive":
            leases = wire.read_stream(request.body, wire.LeaseRequest)
            renewed = await asyncio.gather(*(self._renew(lease, who, deadline) for lease in leases))
            return Response(200, b"".join(msgspec.json.encode({"result": each}) + b"\n" for each in renewed))
        kind, handler = self._routes[name]
        result = await handler(wire.read(request.body, kind), who, deadline)
        return result if isinstance(result, Response) else _json(result)

    async def _identify(self, request: Request, name: str, deadline: float) -> Identity:
        """Authenticate a request. Raises InvalidInput if it has no token, Unauthorized or Denied."""
        if self._is_open:
            host = (request.header(b"host") or "").rpartition(":")[0].strip("[]")
            if b"origin" in request.headers or host not in {"127.0.0.1", "localhost", "::1"}:
                raise Denied("etcdserver: permission denied: web pages may not use this listener")
            return self._member.credentials.with_grants(OPEN_IDENTITY)
        if name in OPEN:
            return Identity("", address=request.remote)
        token = (request.header(b"authorization") or "").removeprefix("Bearer ")
        if not token:
            raise NoToken("etcdserver: user name is empty")
        try:
            return await self._member.identify(token, deadline)
        except Unauthorized:
            raise Unauthorized("etcdserver: invalid auth token") from None

    async def _commit(self, who: Identity, command: Command, kind: type[Wanted], deadline: float) -> Wanted:
        """Commit a command and return its result, retrying under one request id until the deadline."""
        consensus = self._member.consensus
        request_id, is_first = new_request_id(consensus.cluster_time_ms()), True
        while True:
            [outcome] = await self._member.submit(who, [(request_id, command)], deadline)
            if not isinstance(outcome, RaftosError):
                return msgspec.convert(msgspec.msgpack.decode(outcome)["ok"], kind)
            if isinstance(outcome, Expired) and is_first:
                # This member's replicated clock has been stale since startup. Wait until it has applied the
                # rejected entry, which updates that clock.
                await consensus.read_barrier(deadline)
                request_id = new_request_id(consensus.cluster_time_ms())
            elif not isinstance(outcome, Unavailable) or time.monotonic() + RETRY_S >= deadline:
                raise outcome
            else:
                await asyncio.sleep(RETRY_S)
            is_first = False

    async def _query(self, who: Identity, query: Query, deadline: float, *, stale: bool = False) -> Any:
        is_stale = stale and self._has_caught_up
        [found] = await self._member.query(who, [query], "stale" if is_stale else "linearizable", deadline)
        if isinstance(found, RaftosError):
            raise found
        self._has_caught_up = True
        return found

    def _header(self, revision: int) -> Json:
        status = self._member.consensus.status()
        return wire.encode_fields(
            {
                "cluster_id": self._cluster,
                "member_id": _etcd_id(self._member.config.member_id),
                "revision": revision,
                "raft_term": status.term,
            }
        )

    # Handlers of etcd's key-value API.

    async def _range(self, request: wire.RangeRequest, who: Identity, deadline: float) -> Json | Response:
        query = ranges.paged(etcd.Range(**wire.range_fields(request)))
        found = await self._query(who, query, deadline, stale=request.serializable)
        if not ranges.is_cut_short(query, found):
            return wire.outcome(found, self._header(found.revision))[1]
        read = partial(self._query, who, deadline=deadline, stale=True)
        return StreamResponse(200, b"", run=ranges.streamer(query, found, self._header(found.revision), read))

    async def _put(self, request: wire.PutRequest, who: Identity, deadline: float) -> Json:
        return await self._run_single_op(who, wire.put_step(request), deadline)

    async def _delete(self, request: wire.DeleteRangeRequest, who: Identity, deadline: float) -> Json:
        return await self._run_single_op(
            who, etcd.Remove(request.key, request.range_end, request.prev_kv), deadline
        )

    async def _run_single_op(self, who: Identity, step: etcd.Put | etcd.Remove, deadline: float) -> Json:
        """Run a put or delete as a one-operation transaction, and return that operation's response."""
        txn = etcd.Txn((etcd.Branch(success=(step,)),), alone=True)
        done = await self._commit(who, txn, etcd.Done, deadline)
        outcome: Any = done.branches[0].outcomes[0]
        return wire.outcome(outcome, self._header(done.revision))[1]

    async def _txn(self, request: wire.TxnRequest, who: Identity, deadline: float) -> Json:
        done = await self._commit(who, wire.transaction(request), etcd.Done, deadline)
        return wire.done(done, self._header(done.revision))

    async def _compact(self, request: wire.CompactionRequest, who: Identity, deadline: float) -> Json:
        done = await self._commit(who, etcd.Compact(request.revision), etcd.Reached, deadline)
        return {"header": self._header(done.revision)}

    # Handlers of etcd's lease API.

    async def _grant(self, request: wire.LeaseRequest, who: Identity, deadline: float) -> Json:
        lease = request.ID or secrets.randbelow(2**62) + 1
        made = await self._commit(who, etcd.Grant(lease, request.TTL), etcd.Lease, deadline)
        return wire.encode_fields({"header": self._header(made.revision), "ID": made.id, "TTL": made.ttl_s})

    async def _renew(self, request: wire.LeaseRequest, who: Identity, deadline: float) -> Json:
        lease = await self._commit(who, etcd.Renew(request.ID), etcd.Lease, deadline)
        return wire.encode_fields(
            {"header": self._header(lease.revision), "ID": request.ID, "TTL": lease.ttl_s}
        )

    async def _revoke(self, request: wire.LeaseRequest, who: Identity, deadline: float) -> Json:
        done = await self._commit(who, etcd.Revoke(request.ID), etcd.Reached, deadline)
        return {"header": self._header(done.revision)}

    async def _lease(self, request: wire.LeaseRequest, who: Identity, deadline: float) -> Json:
        now_ms = self._member.consensus.cluster_time_ms()
        lease: etcd.Lease = await self._query(who, etcd.ShowLease(request.ID, now_ms), deadline)
        return wire.encode_fields(
            {
                "header": self._header(lease.revision),
                "ID": lease.id,
                "TTL": lease.ttl_s,
                "grantedTTL": lease.granted_s,
                "keys": lease.keys if request.keys else None,
            }
        )

    async def _leases(self, _: wire.LeaseRequest, who: Identity, deadline: float) -> Json:
        found: etcd.Leases = await self._query(who, etcd.ListLeases(), deadline)
        leases = [wire.encode_fields({"ID": each}) for each in found.ids]
        return wire.encode_fields({"header": self._header(found.revision), "leases": leases})

    # Handlers of etcd's health, status and membership APIs.

    async def _health(self) -> Json:
        """Serve `/health`, which reports only whether this member can complete a read barrier."""
        await self._member.consensus.read_barrier(time.monotonic() + DEADLINE_S)
        return {"health": "true"}

    async def _status(self, _: wire.Nothing, who: Identity, _deadline: float) -> Json:
        self._member.allow(who, "status")
        status = self._member.consensus.status()
        if status.leader_id is None:
            raise Unavailable("etcdserver: no leader")
        size_bytes = self._member.machine.tallies["state.bytes"]
        return wire.encode_fields(
            {
                "header": self._header(self._member.machine.tallies[etcd.REVISION] + 1),
                "version": VERSION,
                "dbSize": size_bytes,
                "leader": _etcd_id(status.leader_id),
                "raftIndex": status.commit_index,
                "raftTerm": status.term,
                "raftAppliedIndex": status.applied_index,
                "dbSizeInUse": size_bytes,
            }
        )

    async def _alarms(self, request: wire.AlarmRequest, who: Identity, _deadline: float) -> Json:
        self._member.allow(who, "status")
        if request.action not in {0, "GET"}:
            raise InvalidInput("etcdserver: alarms can only be listed; raftos raises and clears them itself")
        found = [
            {"memberID": self._member_id(each.node or self._member.config.name), "alarm": each.alarm}
            for each in self._member.alarms()
            if each.alarm in ALARMS and request.alarm in {0, "NONE", each.alarm, ALARMS[each.alarm]}
        ]
        return wire.encode_fields({"alarms": found})

    def _member_id(self, name: str) -> str:
        ids = {record.name: member_id for member_id, record in self._member.roster.records().items()}
        return str(_etcd_id(ids.get(name, name)))

    async def _members(self, _: wire.Nothing, _who: Identity, _deadline: float) -> Json:
        """List this member and all others that have announced an etcd listener."""
        urls = {each.name: each.state for each in self._member.beacons.listed(TOPIC)}
        urls[self._member.config.name] = self._url
        found = [
            {
                "ID": self._member_id(name),
                "name": name,
                "peerURLs": [url],
                "clientURLs": [url],
            }
            for name, url in sorted(urls.items())
        ]
        return {"header": self._header(0), "members": found}

    async def _authenticate(self, request: wire.Authenticate, who: Identity, deadline: float) -> Json:
        if self._is_open:
            raise Conflict("etcdserver: authentication is not enabled")
        login = LogIn(request.name, request.password)
        try:
            token = await self._access.token_for(login, None, who.address, deadline)
        except Unauthorized as error:
            self.refusals.note("credential", who.address, error.message)
            raise InvalidInput("etcdserver: authentication failed, invalid user ID or password") from None
        self._member.writes.done(who, LOGIN.name, login, None)
        return {"header": self._header(self._member.machine.tallies[etcd.REVISION] + 1), "token": str(token)}


def _json(value: Json) -> Response:
    return Response(200, msgspec.json.encode(value))


def _etcd_id(name: str) -> int:
    """Derive an etcd-style id from a name: 64 bits, nonzero, and stable across restarts."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "big") | 1
