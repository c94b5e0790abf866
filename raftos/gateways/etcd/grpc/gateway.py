"""The gRPC codec of the etcd API: routes, authentication, deadlines and the methods that stream or wait."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from functools import lru_cache, partial
from typing import Any, NamedTuple

import msgspec

from raftos.api.http.buffered_body import SMALL_BYTES
from raftos.api.http.responses import calls_for_failover
from raftos.common.fair_queue import Ticket
from raftos.errors import Denied, RaftosError, TooLarge, Unauthorized
from raftos.gateways.etcd import errors, wire
from raftos.gateways.etcd.errors import INTERNAL, UNAVAILABLE, UNIMPLEMENTED, NoLeader
from raftos.gateways.etcd.grpc.batches import CallBatches
from raftos.gateways.etcd.grpc.call import DEADLINE_S, WINDOW_BYTES, Call, StatusError
from raftos.gateways.etcd.grpc.codec import decode, encode
from raftos.gateways.etcd.grpc.parse_queue import ParseQueue
from raftos.gateways.etcd.locks import LockService
from raftos.gateways.etcd.responses import Message, Paged, encoded
from raftos.gateways.etcd.service import EtcdService, Handler, with_address
from raftos.gateways.etcd.watch import WatchStream
from raftos.rpc.base import Identity
from raftos.security.keys import CERTIFICATE_URI
from raftos.state.domains import etcd

RECEIVE_S = 30.0
LOST_S = 3.0
"""Calls end when this member has had no leader for this long, so that the client fails over."""
MAX_MESSAGE_BYTES = 2 * 1024 * 1024
MAX_STREAM_MESSAGE_BYTES = 32 * 1024
MAX_LOGIN_BYTES = 4 * 1024
MAX_RANGE_BYTES = 256 * 1024 * 1024
MAX_RENEWALS = 128
"""How many renewals of one stream are in flight."""

_PACKAGE = "/etcdserverpb."
_HEALTH_CHECK = "/grpc.health.v1.Health/Check"
_HEALTH_WATCH = "/grpc.health.v1.Health/Watch"
_LOCK = "/v3lockpb.Lock/"
_ELECTION = "/v3electionpb.Election/"
_READS = frozenset(
    {
        "KV/Range",
        "Lease/LeaseTimeToLive",
        "Lease/LeaseLeases",
        "Cluster/MemberList",
        "Maintenance/Status",
        f"{_ELECTION}Leader",
    }
)
_INSTEAD = {
    "Maintenance/Snapshot": "`raftos backup create`",
    "Maintenance/Hash": "`raftos status`, which compares the members' state",
    "Cluster/MemberAdd": "`raftos join`",
    "Cluster/MemberRemove": "`raftos node remove`",
    "Cluster/": "`raftos node`",
    "Auth/Role": "`raftos policy`",
    "Auth/": "`raftos user`",
}
"""What replaces the methods that start with each prefix; the first match wins."""


class Method(NamedTuple):
    request: str
    response: str
    handler: Handler


class GrpcGateway:
    """The gRPC API, as an application for `Http2Connection`."""

    def __init__(self, service: EtcdService, locks: LockService) -> None:
        self._locks = locks
        self._service = service
        self._member = service.member
        self.parse_queue = ParseQueue()
        self.offer = CallBatches(service, self).offer
        self._next_check_s = 0.0
        self._streams: dict[str, Callable[[Call, Identity], Awaitable[None]]] = {
            "Watch/Watch": self._watch,
            "Lease/LeaseKeepAlive": self._keep_alive,
            f"{_LOCK}Lock": partial(self._wait, Method("LockRequest", "LockResponse", locks.lock)),
            f"{_ELECTION}Campaign": partial(
                self._wait, Method("CampaignRequest", "CampaignResponse", locks.campaign)
            ),
            f"{_ELECTION}Observe": self._observe,
        }
        """The calls that may last indefinitely, and so hold no slot."""
        self.methods = {
            "KV/Range": Method("RangeRequest", "RangeResponse", service.range),
            "KV/Put": Method("PutRequest", "PutResponse", service.put),
            "KV/DeleteRange": Method("DeleteRangeRequest", "DeleteRangeResponse", service.delete),
            "KV/Txn": Method("TxnRequest", "TxnResponse", service.txn),
            "KV/Compact": Method("CompactionRequest", "HeaderResponse", service.compact),
            "Lease/LeaseGrant": Method("LeaseGrantRequest", "LeaseResponse", service.grant),
            "Lease/LeaseRevoke": Method("LeaseRequest", "HeaderResponse", service.revoke),
            "Lease/LeaseTimeToLive": Method("LeaseRequest", "LeaseResponse", service.lease),
            "Lease/LeaseLeases": Method("Nothing", "LeasesResponse", service.leases),
            "Cluster/MemberList": Method("Nothing", "MemberListResponse", service.all_members),
            "Maintenance/Status": Method("Nothing", "StatusResponse", service.status),
            "Maintenance/Alarm": Method("AlarmRequest", "AlarmResponse", service.alarms),
            "Maintenance/Defragment": Method("Nothing", "HeaderResponse", service.defragment),
            "Maintenance/MoveLeader": Method("MoveLeaderRequest", "HeaderResponse", service.move_leader),
            f"{_LOCK}Unlock": Method("UnlockRequest", "HeaderResponse", locks.unlock),
            f"{_ELECTION}Proclaim": Method("ProclaimRequest", "HeaderResponse", locks.proclaim),
            f"{_ELECTION}Resign": Method("ResignRequest", "HeaderResponse", locks.resign),
            f"{_ELECTION}Leader": Method("LeaderRequest", "LeaderResponse", locks.leader),
            "Auth/AuthStatus": Method("Nothing", "AuthStatusResponse", service.auth_status),
            "Auth/Authenticate": Method(
                "Authenticate", "AuthenticateResponse", partial(service.authenticate, is_shared=True)
            ),
        }

    async def serve(self, call: Call) -> None:
        name = call.headers.get(b":path", b"").decode("latin-1").removeprefix(_PACKAGE)
        if name in {_HEALTH_CHECK, _HEALTH_WATCH}:
            await _report_health(call, is_watch=name == _HEALTH_WATCH)
            return
        if name not in self.methods and name not in self._streams:
            raise StatusError(UNIMPLEMENTED, _not_implemented(name))
        if name in _READS:
            call.slots = call.connection.read_slots
        who = Identity("", address=call.connection.remote)
        try:
            if _requires_leader(call) and self._has_lost_leader():
                raise NoLeader(errors.NO_LEADER)
            if name == "Auth/Authenticate":
                await self._serve_unary(call, self.methods[name], who, MAX_LOGIN_BYTES)
                return
            who = await self.identify(call)
            call.connection.note_authenticated()
            call.connection.valid_token = call.token if who.grants.rate is None else None
            self._member.rate_limiter.admit(who)
            if name in self._streams:
                call.is_stream = True
                await self._streams[name](call, who)
            else:
                await self._serve_unary(call, self.methods[name], who, MAX_MESSAGE_BYTES)
        except RaftosError as error:
            raise StatusError(*await self.status_of(call, who, error)) from None

    async def status_of(self, call: Call, who: Identity, error: RaftosError) -> tuple[int, str]:
        """Record a call's error, and return its status."""
        if isinstance(error, Unauthorized | Denied):
            self._service.refusals.note("credential", call.connection.remote, error.message)
        confirmed = await self._member.authorizer.confirmed(who, error, call.deadline)
        call.is_unavailable = calls_for_failover(confirmed)
        return errors.status_of(confirmed)

    def check(self, call: Call) -> None:
        if not self._has_lost_leader():
            return
        if call.is_stream:
            # clientv3 gives up a watch on "no leader", and resumes it elsewhere on any other such error.
            call.end(UNAVAILABLE, errors.NO_LEADER if _requires_leader(call) else errors.TIMED_OUT)
        else:
            call.end(UNAVAILABLE, errors.TIMED_OUT if call.may_have_effect else errors.NOT_STARTED)

    @property
    def can_serve_all(self) -> bool:
        return not self._member.lost and not self._has_lost_leader()

    def _cannot_serve(self, request: object) -> bool:
        """Whether the client should send this request to another member."""
        if self._member.lost:
            return not isinstance(request, wire.Nothing | wire.AlarmRequest)
        return self._has_lost_leader() and _needs_quorum(request)

    def _has_lost_leader(self) -> bool:
        if (now_s := time.monotonic()) >= self._next_check_s:
            self._next_check_s = now_s + LOST_S - self._member.reads.out_of_contact_ms() / 1000
        return now_s >= self._next_check_s

    async def identify(self, call: Call) -> Identity:
        who = await self._authenticate(call, call.deadline)
        return msgspec.structs.replace(
            with_address(who, call.connection.remote), connection=id(call.connection)
        )

    async def _authenticate(self, call: Call, deadline: float) -> Identity:
        """Authenticate by the token, or else by the client certificate."""
        token = call.token
        if self._service.is_open and b"origin" in call.headers:
            raise Denied("web pages may not use this listener")
        if not token and not self._service.is_open:
            certificate = call.connection.certificate or {}
            for _, name in certificate.get("subjectAltName", ()):
                if name.startswith(CERTIFICATE_URI):
                    [[(_, issuer)]] = certificate["issuer"]
                    return await self._identify_certificate(name, issuer, deadline)
        return await self._service.identify(token.decode("latin-1"), deadline)

    async def _identify_certificate(self, name: str, issuer: str, deadline: float) -> Identity:
        owner = await self._member.authorizer.identify_by_id(name.removeprefix(CERTIFICATE_URI), deadline)
        who = self._member.credentials.with_certificate(owner, issuer)
        if who is None:
            raise Unauthorized(
                "this certificate has ended with its cluster secret; ask an admin for a new one"
            )
        return who

    async def _serve_unary(self, call: Call, method: Method, who: Identity, max_bytes: int) -> None:
        deadline = call.deadline
        admission = self._member.admission

        def reserve(size_bytes: int) -> Ticket:
            held_bytes = min(size_bytes, WINDOW_BYTES)
            return admission.bodies.request(who.principal, who.connection, size_bytes, deadline, held_bytes)

        data = await _receive_one(call, max_bytes, reserve)
        if call.is_late:
            raise admission.rejection()
        request = decode(method.request, data)
        if call.has_large_value or wire.may_return_much(request):
            await call.reserve_large_slot()
        async with call.slots.request(deadline, admission.rejection):
            if self._cannot_serve(request):
                raise StatusError(UNAVAILABLE, errors.NOT_STARTED)
            call.may_have_effect = True
            result = await method.handler(request, who, deadline)
            if isinstance(result, Paged):
                call.send(*await _encode_pages(result))
            else:
                call.send(await encoded(partial(encode, method.response), result))
            del result
            await call.drained(WINDOW_BYTES)

    async def _receive_small(self, call: Call, kind: str) -> Any:
        request = decode(kind, await _receive_one(call, SMALL_BYTES))
        if self._cannot_serve(request):
            raise StatusError(UNAVAILABLE, errors.NOT_STARTED)
        return request

    async def _wait(self, method: Method, call: Call, who: Identity) -> None:
        request = await self._receive_small(call, method.request)
        deadline = call.arrived_s + call.timeout_s(etcd.MAX_TTL_S)
        try:
            async with asyncio.timeout(deadline - time.monotonic()):
                result = await method.handler(request, who, deadline)
        except TimeoutError:
            raise StatusError(errors.DEADLINE_EXCEEDED, "context deadline exceeded") from None
        assert not isinstance(result, Paged)
        call.send(encode(method.response, result))

    async def _observe(self, call: Call, who: Identity) -> None:
        request = await self._receive_small(call, "LeaderRequest")
        async for leader in self._locks.observe(request.name, who):
            call.send(encode("LeaderResponse", leader))
            await call.drained()

    async def _watch(self, call: Call, who: Identity) -> None:
        with closing(self._service.watches.open(_Sink(call), who)) as stream:
            stream.ended.add_done_callback(partial(_end_with, call))
            while (data := await call.receive(MAX_STREAM_MESSAGE_BYTES)) is not None:
                await self._handle_watch_request(stream, decode("WatchRequest", data))
                await call.drained()
                await asyncio.sleep(0)
            await asyncio.Future()  # A half-closed stream keeps its watches.

    async def _handle_watch_request(self, stream: WatchStream, request: wire.WatchRequest) -> None:
        if create := request.create_request:
            revision = await self._service.current_revision(time.monotonic() + DEADLINE_S)
            try:
                stream.authorize(create)
            except Denied:
                stream.reject(
                    revision, f"rpc error: code = PermissionDenied desc = {errors.PERMISSION_DENIED}"
                )
            else:
                stream.create(create, revision)
        elif request.cancel_request:
            stream.cancel(request.cancel_request.watch_id)
        elif request.progress_request:
            stream.request_progress()

    async def _keep_alive(self, call: Call, who: Identity) -> None:
        """Renew the leases that have arrived together, and respond in order."""
        while batch := await _receive_batch(call):
            who = self._member.still_allow(who, "etcd.renew")
            self._member.rate_limiter.admit(who)
            deadline = time.monotonic() + DEADLINE_S
            requests = [decode("LeaseRequest", data) for data in batch]
            for renewed in await self._service.renew_all(requests, who, deadline):
                if isinstance(renewed, RaftosError):
                    raise renewed
                call.send(encode("LeaseResponse", renewed))
            await call.drained()


class _Sink:
    def __init__(self, call: Call) -> None:
        self._call = call

    @staticmethod
    def encode_event(event: Message) -> bytes:
        return encode("WatchResponse", {"events": [encode("Event", event)]})

    @property
    def is_full(self) -> bool:
        return self._call.is_full

    def send(self, response: Message, blocks: Sequence[bytes]) -> None:
        self._call.send(b"".join([encode("WatchResponse", response), *blocks[:1]]), *blocks[1:])

    def send_to_each(self, header: Message, watch_ids: Sequence[int], block: bytes) -> None:
        shared = encode("WatchResponse", {"header": header}) + block
        self._call.send_variants(map(_encoded_watch_id, watch_ids), shared)

    async def drained(self) -> None:
        await self._call.drained()

    def check(self) -> None:
        """`GrpcGateway.check` covers all calls."""


@lru_cache(16_384)  # Ids count from 0 on each stream, so all streams share these.
def _encoded_watch_id(watch_id: int) -> bytes:
    return encode("WatchResponse", {"watch_id": watch_id})


async def _report_health(call: Call, *, is_watch: bool) -> None:
    """Serve gRPC's health service. As in etcd, it needs no login, and only shows that the member is live."""
    request = decode("HealthCheckRequest", await _receive_one(call, MAX_LOGIN_BYTES))
    if request.service and not is_watch:
        raise StatusError(errors.NOT_FOUND, "unknown service")
    call.send(encode("HealthCheckResponse", {"status": "SERVICE_UNKNOWN" if request.service else "SERVING"}))
    if is_watch:
        call.is_stream = True
        await asyncio.Future()


def _end_with(call: Call, ended: asyncio.Future[RaftosError | None]) -> None:
    if error := ended.result():
        call.end(*errors.status_of(error))


async def _receive_one(call: Call, max_bytes: int, reserve: Callable[[int], Ticket] | None = None) -> bytes:
    try:
        async with asyncio.timeout(RECEIVE_S):
            data = await call.receive(max_bytes, reserve)
    except TimeoutError:
        raise StatusError(UNAVAILABLE, errors.TIMED_OUT) from None
    if data is None:
        raise StatusError(INTERNAL, "the request has no message")
    return data


async def _receive_batch(call: Call) -> list[bytes]:
    batch: list[bytes] = []
    while not batch or (call.has_message and len(batch) < MAX_RENEWALS):
        if (data := await call.receive(MAX_STREAM_MESSAGE_BYTES)) is None:
            break
        batch.append(data)
    return batch


async def _encode_pages(response: Paged) -> list[bytes]:
    """Protobuf merges concatenated messages, so the pages together are one response."""
    encode_page = partial(encode, "RangeResponse")
    parts = [await encoded(encode_page, response.first)]
    async for page in response.rest:
        parts.append(await encoded(encode_page, page))
        if sum(map(len, parts)) > MAX_RANGE_BYTES:
            raise TooLarge(f"etcdserver: the response would exceed {MAX_RANGE_BYTES >> 20} MiB; set a limit")
    return parts


def _needs_quorum(request: object) -> bool:
    if isinstance(request, wire.RangeRequest):
        return not request.serializable
    if isinstance(request, wire.TxnRequest):
        return not wire.is_serializable(request)
    return not isinstance(request, wire.Nothing | wire.AlarmRequest)


def _requires_leader(call: Call) -> bool:
    return call.headers.get(b"hasleader") == b"true"


def _not_implemented(name: str) -> str:
    instead = next((f"; use {text}" for prefix, text in _INSTEAD.items() if name.startswith(prefix)), "")
    return f"raftos does not implement {name}{instead}"
