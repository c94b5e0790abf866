"""etcd's API, version 3, as JSON over HTTP, on a listener of its own.

    request --> who asks --> wire.py --> the domain `etcd`, by way of the member --> wire.py --> answer

A request is judged like any other (`Member.allow`), by the role of the login behind its token. Software that
cannot log in needs `etcd_open`, which is for loopback alone; even there no web page gets in.

**Deadlines.** Clients of etcd turn to the next member after a few seconds, so an answer comes before that,
whatever it is. A write whose outcome is not known is sent again under the same request id until then, and so
made once.

**Where the others are** every member tells by a beacon, as their listeners are no part of the agreed state.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import msgspec
import structlog

from raftos.api.http.connection import Request, Shortcut
from raftos.api.http.responses import Response, StreamAnswer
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
from raftos.gateways.etcd import wire
from raftos.gateways.etcd.errors import NoToken, refusal
from raftos.gateways.etcd.watch import Watching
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
"""Clients choose their words by it; what came later is not spoken here."""
DEADLINE_S = 2.5
RETRY_S = 0.05
TOPIC, BEACON_MS = "raftos/etcd", 60_000
PREFIXES = ("/v3/", "/v3beta/", "/v3alpha/")
STREAMS = {"watch", "lease/keepalive"}
"""The routes that accept several messages in one body."""
ALARMS = {NO_SPACE: 1, CORRUPT: 2}
"""The alarms that etcd has under the same names, with its numbers."""
OPEN = {"cluster/member/list", "auth/authenticate"}
"""Answered to anybody, also with a token that is worth nothing any more: Patroni asks who there is before it
logs in, and after an outage with the token that it had."""
OPENED = Identity("etcd", "user", principal=ANONYMOUS)
"""Whoever reaches a listener that is open."""

Json = dict[str, Any]
Wanted = TypeVar("Wanted", bound=msgspec.Struct)
Handler = Callable[[Any, Identity, float], Awaitable[Json]]

_log = structlog.get_logger(__name__)


class Gateway:
    """A site for a `Server` (raftos/api/server.py). `url` is where clients find it; `is_open`: no login."""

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
        """Whether it knows all that was agreed on when it started: etcd serves nobody before."""
        self._watching = Watching(member, self._header)
        self._cluster = _number(member.config.cluster_id)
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
        """Tell the other members where this listener is; to be repeated within a minute."""
        self._member.beacons.announce(TOPIC, self._member.config.name, self._url, BEACON_MS)

    def close(self) -> None:
        self._watching.close()

    # Requests

    async def answer(self, request: Request) -> Response:
        try:
            return await self._answer(request)
        except RaftosError as error:
            if isinstance(error, Unauthorized | Denied):
                self.refusals.note("credential", request.remote, error.message)
            return refusal(error)
        except Exception as error:  # noqa: BLE001 - a bug of ours must not take the connection with it
            _log.exception("a request to the etcd API ended in a bug", path=request.path)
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
            run = await self._watching.begin(wire.read_stream(request.body, wire.WatchRequest), who, deadline)
            return StreamAnswer(200, b"", run=run)
        if name == "lease/keepalive":
            leases = wire.read_stream(request.body, wire.LeaseRequest)
            renewed = await asyncio.gather(*(self._renew(lease, who, deadline) for lease in leases))
            return Response(200, b"".join(msgspec.json.encode({"result": each}) + b"\n" for each in renewed))
        kind, handler = self._routes[name]
        return _json(await handler(wire.read(request.body, kind), who, deadline))

    async def _identify(self, request: Request, name: str, deadline: float) -> Identity:
        """The login behind a request. Raises InvalidInput without a token, Unauthorized, Denied."""
        if self._is_open:
            host = (request.header(b"host") or "").rpartition(":")[0].strip("[]")
            if b"origin" in request.headers or host not in {"127.0.0.1", "localhost", "::1"}:
                raise Denied("etcdserver: permission denied: web pages may not use this listener")
            return self._member.credentials.with_grants(OPENED)
        if name in OPEN:
            return Identity("", address=request.remote)
        token = (request.header(b"authorization") or "").removeprefix("Bearer ")
        if not token:
            raise NoToken("etcdserver: user name is empty")
        try:
            return await self._member.identify(token, deadline)
        except Unauthorized:
            raise Unauthorized("etcdserver: invalid auth token") from None

    async def _do(self, who: Identity, command: Command, kind: type[Wanted], deadline: float) -> Wanted:
        """Agree on a command. One of unknown outcome is sent again, which the cluster counts once."""
        consensus = self._member.consensus
        request_id, is_first = new_request_id(consensus.cluster_time_ms()), True
        while True:
            [outcome] = await self._member.submit(who, [(request_id, command)], deadline)
            if not isinstance(outcome, RaftosError):
                return msgspec.convert(msgspec.msgpack.decode(outcome)["ok"], kind)
            if isinstance(outcome, Expired) and is_first:
                # This member's clock had stood still since its start; the entry that was refused sets it.
                await consensus.read_barrier(deadline)
                request_id = new_request_id(consensus.cluster_time_ms())
            elif not isinstance(outcome, Unavailable) or time.monotonic() + RETRY_S >= deadline:
                raise outcome
            else:
                await asyncio.sleep(RETRY_S)
            is_first = False

    async def _ask(self, who: Identity, query: Query, deadline: float, *, stale: bool = False) -> Any:
        is_stale = stale and self._has_caught_up
        [found] = await self._member.query(who, [query], "stale" if is_stale else "linearizable", deadline)
        if isinstance(found, RaftosError):
            raise found
        self._has_caught_up = True
        return found

    def _header(self, revision: int) -> Json:
        status = self._member.consensus.status()
        return wire.filled(
            {
                "cluster_id": self._cluster,
                "member_id": _number(self._member.config.member_id),
                "revision": revision,
                "raft_term": status.term,
            }
        )

    # Keys

    async def _range(self, wanted: wire.RangeRequest, who: Identity, deadline: float) -> Json:
        found = await self._ask(who, etcd.Range(**wire.finding(wanted)), deadline, stale=wanted.serializable)
        return wire.outcome(found, self._header(found.revision))[1]

    async def _put(self, wanted: wire.PutRequest, who: Identity, deadline: float) -> Json:
        return await self._step(who, wire.putting(wanted), deadline)

    async def _delete(self, wanted: wire.DeleteRangeRequest, who: Identity, deadline: float) -> Json:
        return await self._step(who, etcd.Remove(wanted.key, wanted.range_end, wanted.prev_kv), deadline)

    async def _step(self, who: Identity, step: etcd.Put | etcd.Remove, deadline: float) -> Json:
        """A transaction of one step, told as that step."""
        txn = etcd.Txn((etcd.Branch(success=(step,)),), alone=True)
        done = await self._do(who, txn, etcd.Done, deadline)
        outcome: Any = done.branches[0].outcomes[0]
        return wire.outcome(outcome, self._header(done.revision))[1]

    async def _txn(self, wanted: wire.TxnRequest, who: Identity, deadline: float) -> Json:
        done = await self._do(who, wire.transaction(wanted), etcd.Done, deadline)
        return wire.done(done, self._header(done.revision))

    async def _compact(self, wanted: wire.CompactionRequest, who: Identity, deadline: float) -> Json:
        done = await self._do(who, etcd.Compact(wanted.revision), etcd.Reached, deadline)
        return {"header": self._header(done.revision)}

    # Leases

    async def _grant(self, wanted: wire.LeaseRequest, who: Identity, deadline: float) -> Json:
        lease = wanted.ID or secrets.randbelow(2**62) + 1
        made = await self._do(who, etcd.Grant(lease, wanted.TTL), etcd.Lease, deadline)
        return wire.filled({"header": self._header(made.revision), "ID": made.id, "TTL": made.ttl_s})

    async def _renew(self, wanted: wire.LeaseRequest, who: Identity, deadline: float) -> Json:
        lease = await self._do(who, etcd.Renew(wanted.ID), etcd.Lease, deadline)
        return wire.filled({"header": self._header(lease.revision), "ID": wanted.ID, "TTL": lease.ttl_s})

    async def _revoke(self, wanted: wire.LeaseRequest, who: Identity, deadline: float) -> Json:
        done = await self._do(who, etcd.Revoke(wanted.ID), etcd.Reached, deadline)
        return {"header": self._header(done.revision)}

    async def _lease(self, wanted: wire.LeaseRequest, who: Identity, deadline: float) -> Json:
        now_ms = self._member.consensus.cluster_time_ms()
        lease: etcd.Lease = await self._ask(who, etcd.ShowLease(wanted.ID, now_ms), deadline)
        return wire.filled(
            {
                "header": self._header(lease.revision),
                "ID": lease.id,
                "TTL": lease.ttl_s,
                "grantedTTL": lease.granted_s,
                "keys": lease.keys if wanted.keys else None,
            }
        )

    async def _leases(self, _: wire.LeaseRequest, who: Identity, deadline: float) -> Json:
        found: etcd.Leases = await self._ask(who, etcd.ListLeases(), deadline)
        leases = [wire.filled({"ID": each}) for each in found.ids]
        return wire.filled({"header": self._header(found.revision), "leases": leases})

    # The cluster

    async def _health(self) -> Json:
        """Whether this member can answer now; `/health` tells nothing else."""
        await self._member.consensus.read_barrier(time.monotonic() + DEADLINE_S)
        return {"health": "true"}

    async def _status(self, _: wire.Nothing, who: Identity, _deadline: float) -> Json:
        self._member.allow(who, "status")
        status = self._member.consensus.status()
        if status.leader_id is None:
            raise Unavailable("etcdserver: no leader")
        size_bytes = self._member.machine.tallies["state.bytes"]
        return wire.filled(
            {
                "header": self._header(self._member.machine.tallies[etcd.REVISION] + 1),
                "version": VERSION,
                "dbSize": size_bytes,
                "leader": _number(status.leader_id),
                "raftIndex": status.commit_index,
                "raftTerm": status.term,
                "raftAppliedIndex": status.applied_index,
                "dbSizeInUse": size_bytes,
            }
        )

    async def _alarms(self, wanted: wire.AlarmRequest, who: Identity, _deadline: float) -> Json:
        self._member.allow(who, "status")
        if wanted.action not in {0, "GET"}:
            raise InvalidInput("etcdserver: alarms can only be listed; raftos raises and clears them itself")
        found = [
            {"memberID": self._member_id(each.node or self._member.config.name), "alarm": each.alarm}
            for each in self._member.alarms()
            if each.alarm in ALARMS and wanted.alarm in {0, "NONE", each.alarm, ALARMS[each.alarm]}
        ]
        return wire.filled({"alarms": found})

    def _member_id(self, name: str) -> str:
        ids = {record.name: member_id for member_id, record in self._member.roster.records().items()}
        return str(_number(ids.get(name, name)))

    async def _members(self, _: wire.Nothing, _who: Identity, _deadline: float) -> Json:
        """The members whose listeners are known, this one among them."""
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

    async def _authenticate(self, wanted: wire.Authenticate, who: Identity, deadline: float) -> Json:
        if self._is_open:
            raise Conflict("etcdserver: authentication is not enabled")
        login = LogIn(wanted.name, wanted.password)
        try:
            token = await self._access.token_for(login, None, who.address, deadline)
        except Unauthorized as error:
            self.refusals.note("credential", who.address, error.message)
            raise InvalidInput("etcdserver: authentication failed, invalid user ID or password") from None
        self._member.writes.done(who, LOGIN.name, login, None)
        return {"header": self._header(self._member.machine.tallies[etcd.REVISION] + 1), "token": str(token)}


def _json(value: Json) -> Response:
    return Response(200, msgspec.json.encode(value))


def _number(name: str) -> int:
    """An id as etcd has them: 64 bits, not zero, and the same after each start."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "big") | 1
