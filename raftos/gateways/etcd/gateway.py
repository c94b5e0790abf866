"""The JSON codec of the etcd API: HTTP requests in the form of etcd's grpc-gateway.

**Deadlines.** etcd's JSON clients fail over to another member after a few seconds, so the gateway always
responds before that, except to the calls that wait for a lock or an election.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from functools import partial

import msgspec
import structlog

from raftos.api.http.buffered_body import SMALL_BYTES
from raftos.api.http.connection import Request, Shortcut, chunk
from raftos.api.http.responses import Outlet, Response, StreamResponse
from raftos.errors import (
    Denied,
    Fault,
    InvalidInput,
    NotFound,
    RaftosError,
    TooLarge,
    Unauthorized,
    Unavailable,
)
from raftos.gateways.etcd import wire
from raftos.gateways.etcd.errors import body_of, refusal
from raftos.gateways.etcd.locks import LockService, oldest_key
from raftos.gateways.etcd.responses import Message, Paged, encoded
from raftos.gateways.etcd.service import CLUSTER_VERSION, VERSION, EtcdService, Handler, with_address
from raftos.gateways.etcd.watch import RANGE
from raftos.member.auth.access import AccessService
from raftos.member.member import Member
from raftos.rpc.base import Identity
from raftos.security.throttle import AuthThrottle
from raftos.state.domains import etcd

DEADLINE_S = 2.5
LOST_S = 2.0
"""A watch ends when this member has had no leader for this long, so that the client fails over."""
FULL_BYTES = 1024 * 1024
PREFIXES = ("/v3/", "/v3beta/", "/v3alpha/")
STREAMS = {"watch", "lease/keepalive", "election/observe"}
"""The routes that respond with several messages."""
WAITING = {"lock/lock", "election/campaign", "election/observe"}
"""These accept only bodies that need no memory reservation, which they would hold while they wait."""
OPEN = {"cluster/member/list", "auth/authenticate"}
"""Routes that ignore the token. Patroni lists members before it logs in, and after an outage it does so with
an expired token.
"""

_log = structlog.get_logger(__name__)


class Gateway:
    """The JSON API, as an application for `Server` (raftos/api/server.py). See `EtcdService`."""

    def __init__(
        self, member: Member, access: AccessService, refusals: AuthThrottle, url: str, *, is_open: bool
    ) -> None:
        self.refusals = refusals
        self.repeated: Shortcut | None = None
        self.bodies = member.admission.bodies
        self.service = service = EtcdService(member, access, refusals, url, is_open=is_open)
        self.locks = locks = LockService(service)
        self._member = member
        self._routes: dict[str, tuple[type[msgspec.Struct], Handler]] = {
            "kv/range": (wire.RangeRequest, service.range),
            "kv/put": (wire.PutRequest, service.put),
            "kv/deleterange": (wire.DeleteRangeRequest, service.delete),
            "kv/txn": (wire.TxnRequest, service.txn),
            "kv/compaction": (wire.CompactionRequest, service.compact),
            "lease/grant": (wire.LeaseRequest, service.grant),
            "maintenance/alarm": (wire.AlarmRequest, service.alarms),
            "maintenance/status": (wire.Nothing, service.status),
            "cluster/member/list": (wire.Nothing, service.serving_members),
            "auth/authenticate": (wire.Authenticate, service.authenticate),
            "auth/status": (wire.Nothing, service.auth_status),
            "lock/lock": (wire.LockRequest, locks.lock),
            "lock/unlock": (wire.UnlockRequest, locks.unlock),
            "election/campaign": (wire.CampaignRequest, locks.campaign),
            "election/proclaim": (wire.ProclaimRequest, locks.proclaim),
            "election/resign": (wire.ResignRequest, locks.resign),
            "election/leader": (wire.LeaderRequest, locks.leader),
        }
        for name, handler in (
            ("revoke", service.revoke),
            ("timetolive", service.lease),
            ("leases", service.leases),
        ):
            self._routes[f"lease/{name}"] = self._routes[f"kv/lease/{name}"] = (wire.LeaseRequest, handler)

    def is_cut_off(self) -> bool:
        return self._member.cut_off.has_lasted()

    def close(self) -> None:
        self.service.watches.close()

    async def answer(self, request: Request) -> Response:
        try:
            return await self._answer(request)
        except RaftosError as error:
            if isinstance(error, Unauthorized | Denied):
                self.refusals.note("credential", request.remote, error.message)
            return refusal(await self._member.authorizer.confirmed(request.who, error))
        except Exception as error:  # noqa: BLE001 - a bug must not break the connection
            _log.exception("internal error while serving an etcd request", path=request.path)
            return refusal(Fault(f"etcdserver: a bug in raftos: {type(error).__name__}"))

    async def _answer(self, request: Request) -> Response:
        if request.rejection is not None:
            raise request.rejection
        deadline = time.monotonic() + DEADLINE_S
        if request.path in {"/version", "/livez", "/readyz", "/health"}:
            return await self._probe(request.path, deadline)
        prefix = next((each for each in PREFIXES if request.path.startswith(each)), None)
        name = request.path.removeprefix(prefix or "")
        if prefix is None or (name not in STREAMS and name not in self._routes):
            raise NotFound("Not Found")
        who = request.who = await self._identify(request, name, deadline)
        self._member.rate_limiter.admit(who)
        if name in WAITING and len(request.body) > SMALL_BYTES:
            raise TooLarge(f"{etcd.TOO_LARGE}: the limit for {name} is {SMALL_BYTES} bytes")
        if name == "election/observe":
            election = wire.read(request.body, wire.LeaderRequest).name
            self._member.allow(who, RANGE, oldest_key(election))
            return StreamResponse(200, b"", run=partial(self._observe, election, who))
        if name == "watch":
            run = await self._watch(wire.read_stream(request.body, wire.WatchRequest), who, deadline)
            return StreamResponse(200, b"", run=run)
        if name == "lease/keepalive":
            leases = wire.read_stream(request.body, wire.LeaseRequest)
            renewed = await asyncio.gather(*(self.service.renew(lease, who, deadline) for lease in leases))
            return Response(200, b"".join(map(_line, renewed)))
        kind, handler = self._routes[name]
        await self._member.admission.start_request(who, len(request.body), deadline)
        result = await handler(wire.read(request.body, kind), who, deadline)
        return (
            StreamResponse(200, b"", run=partial(_stream, result))
            if isinstance(result, Paged)
            else Response(200, await encoded(wire.encode, result))
        )

    async def _probe(self, path: str, deadline: float) -> Response:
        if path == "/version":
            return _json({"etcdserver": VERSION, "etcdcluster": CLUSTER_VERSION})
        if path != "/livez":
            await self.service.current_revision(deadline)
        return _json({"health": "true"}) if path == "/health" else Response(200, b"ok\n", "text/plain")

    async def _observe(self, name: bytes, who: Identity, outlet: Outlet) -> None:
        try:
            async for leader in self.locks.observe(name, who):
                outlet.write(chunk(_line(leader)))
                await outlet.drained()
        except RaftosError as error:
            outlet.write(chunk(msgspec.json.encode({"error": body_of(error)}) + b"\n"))

    async def _identify(self, request: Request, name: str, deadline: float) -> Identity:
        """Authenticate a request. Raises InvalidInput if it has no token, Unauthorized or Denied."""
        if self.service.is_open:
            host = (request.header(b"host") or "").rpartition(":")[0].strip("[]")
            if b"origin" in request.headers or host not in {"127.0.0.1", "localhost", "::1"}:
                raise Denied("etcdserver: permission denied: web pages may not use this listener")
        elif name in OPEN:
            return Identity("", address=request.remote)
        who = await self.service.identify(request.header(b"authorization") or "", deadline)
        return with_address(who, request.remote)

    async def _watch(
        self, requests: list[wire.WatchRequest], who: Identity, deadline: float
    ) -> Callable[[Outlet], Awaitable[None]]:
        """Authorize a stream of watches, and return its writer. Raises InvalidInput, Denied, Unavailable."""
        if requests[0].create_request is None:
            raise InvalidInput("etcdserver: a watch begins with create_request")
        if not all(each.create_request or each.cancel_request or each.progress_request for each in requests):
            raise InvalidInput("etcdserver: send create_request, cancel_request or progress_request")
        for request in requests:
            if watch := request.create_request:
                self._member.allow(who, RANGE, etcd.Range(watch.key, watch.range_end))
        revision = await self.service.current_revision(deadline)

        async def run(outlet: Outlet) -> None:
            with closing(self.service.watches.open(_Sink(self._member, outlet), who)) as stream:
                for request in requests:
                    if request.create_request:
                        stream.create(request.create_request, revision)
                    elif request.cancel_request:
                        stream.cancel(request.cancel_request.watch_id)
                    else:
                        stream.request_progress()
                stream.on_idle = stream.close
                # The stream just ends if the client loses its access; its next request gets the error.
                if stream.guarded(stream.reauthorize) and len(stream):
                    await stream.ended

        return run


class _Sink:
    def __init__(self, member: Member, outlet: Outlet) -> None:
        self._member = member
        self._outlet = outlet
        self.drained = outlet.drained

    @staticmethod
    def encode_event(event: Message) -> bytes:
        return b"," + wire.encode(event)

    @property
    def is_full(self) -> bool:
        return self._outlet.backlog_bytes > FULL_BYTES

    def send(self, response: Message, blocks: Sequence[bytes]) -> None:
        parts = [_line(response)]
        if blocks:
            parts = [parts[0].removesuffix(b"}}\n") + b',"events":[' + blocks[0][1:], *blocks[1:]]
            parts[-1] += b"]}}\n"
        # Some clients expect exactly one message in each chunk.
        parts[0] = b"%x\r\n%b" % (sum(map(len, parts)), parts[0])
        parts[-1] += b"\r\n"
        for part in parts:
            self._outlet.write(part)

    def send_to_each(self, header: Message, watch_ids: Sequence[int], block: bytes) -> None:
        for watch_id in watch_ids:
            self.send({"header": header, "watch_id": watch_id}, [block])

    def check(self) -> None:
        if self._member.reads.out_of_contact_ms() > LOST_S * 1000:
            raise Unavailable("etcdserver: no leader")


async def _stream(response: Paged, outlet: Outlet) -> None:
    """Write a range page by page. After an error, such as a compaction, its JSON is incomplete."""
    outlet.write(chunk((await encoded(wire.encode, response.first)).removesuffix(b"]}")))
    try:
        await outlet.drained()
        async for part in response.rest:
            text = await encoded(wire.encode, part)
            keys = text.removeprefix(b'{"kvs":[').removesuffix(b"]}")
            outlet.write(chunk(b"," + keys if "kvs" in part else b"]," + text[1:]))
            await outlet.drained()
    except RaftosError as error:
        raise ConnectionResetError(error.message) from error


def _json(message: Message) -> Response:
    return Response(200, wire.encode(message))


def _line(message: Message) -> bytes:
    return wire.encode({"result": message}) + b"\n"
