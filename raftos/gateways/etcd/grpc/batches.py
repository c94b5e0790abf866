"""Serves the small KV calls that arrive together as batches, without a task for each call.

The calls of a batch have the same credential, address and about the same deadline. They are authenticated
once, and share one read barrier or one proposal. The member still authorizes and audits each by itself.

A call is served alone, by `GrpcGateway.serve`, if

* its credential was not the last valid one on its connection, or has a rate limit;
* its message is large, late or invalid, or its response may be large;
* it is a transaction that only reads, or a range with options other than a limit;
* its batch cannot start: serving it alone reports the error.

A write is never served alone after its batch was submitted, because it would be applied twice.
"""

from __future__ import annotations

import asyncio
import hmac
from enum import Enum, auto
from typing import Any, NamedTuple, Protocol

import structlog

from raftos.api.http.buffered_body import SMALL_BYTES
from raftos.errors import InvalidInput, RaftosError
from raftos.gateways.etcd import responses, wire
from raftos.gateways.etcd.grpc.call import Call, StatusError, bug_status
from raftos.gateways.etcd.grpc.codec import decode, encode
from raftos.gateways.etcd.grpc.short_ranges import ShortRanges
from raftos.gateways.etcd.service import EtcdService
from raftos.member.requests.batcher import DEADLINE_SLICE_S
from raftos.member.requests.request_batches import RequestBatches
from raftos.rpc.base import Identity
from raftos.state.domains import etcd

_METHODS = {
    f"/etcdserverpb.KV/{name}".encode(): (f"{name}Request", f"{name}Response")
    for name in ("Range", "Put", "DeleteRange", "Txn")
}

_log = structlog.get_logger(__name__)


class Gateway(Protocol):
    """What batches need from the gateway that serves single calls."""

    @property
    def can_serve_all(self) -> bool: ...

    async def identify(self, call: Call) -> Identity: ...

    async def status_of(self, call: Call, who: Identity, error: RaftosError) -> tuple[int, str]: ...


class _Kind(Enum):
    WRITE = auto()
    GET = auto()
    RANGE = auto()
    """Apart from gets, which must not wait for a scan slot."""


class _Key(NamedTuple):
    """What the calls of a batch have in common."""

    kind: _Kind
    is_stale: bool
    credential: object
    address: str
    deadline_slice: float


class _Queued(NamedTuple):
    call: Call
    request: Any
    """An `etcd.Txn` or an `etcd.Range`."""
    response: str


_Failures = list[tuple[Call, RaftosError]]


class CallBatches:
    def __init__(self, service: EtcdService, gateway: Gateway) -> None:
        self._service = service
        self._gateway = gateway
        self._ranges = ShortRanges(service.member.machine)
        self._batches = RequestBatches(self._serve)

    def offer(self, call: Call) -> None:
        """Batch a call, serve it alone, or leave it until more of its message has arrived."""
        method = _METHODS.get(call.headers.get(b":path", b""))
        valid_token = call.connection.valid_token
        is_known = valid_token is not None and hmac.compare_digest(call.token, valid_token)
        if method is None or not is_known or b"origin" in call.headers or call.message_bytes > SMALL_BYTES:
            call.serve_alone()
        elif call.has_message:
            self._start(call, *method)
        elif call.is_half_closed:
            call.serve_alone()

    def _start(self, call: Call, request_name: str, response_name: str) -> None:
        try:
            request = decode(request_name, call.peek())
            batched = _batched_form(request)
        except (StatusError, InvalidInput):
            batched = None
        if batched is None or call.is_late:
            call.serve_alone()
            return
        connection = call.connection
        if type(batched) is etcd.Range:
            kind = _Kind.RANGE if batched.range_end else _Kind.GET
            call.slots = connection.read_slots
        else:
            kind = _Kind.WRITE
        key = _Key(
            kind=kind,
            is_stale=kind is not _Kind.WRITE and request.serializable,
            credential=call.token or connection.certificate_names,
            address=connection.remote,
            deadline_slice=call.deadline // DEADLINE_SLICE_S,
        )
        queued = _Queued(call, batched, response_name)
        call.is_started = True
        call.turn = call.slots.request(call.deadline, self._service.member.admission.rejection)
        if call.turn.is_admitted:
            self._batches.add(key, queued)
        else:
            call.task = asyncio.create_task(self._add_in_turn(key, queued))

    async def _add_in_turn(self, key: _Key, queued: _Queued) -> None:
        """Wait until fewer calls of the connection are running."""
        call = queued.call
        assert call.turn is not None
        try:
            await call.turn.wait()
        except RaftosError as error:
            call.end(*await self._gateway.status_of(call, Identity(""), error))
        else:
            self._batches.add(key, queued)

    async def _serve(self, key: _Key, batch: list[_Queued]) -> None:
        try:
            who = await self._admit(batch[0].call)
            batch = [each for each in batch if each.call.status is None]
            if who is None:
                for each in batch:
                    each.call.serve_alone()
            elif batch:
                await self._run(key, batch, who)
        except Exception as error:  # noqa: BLE001 - a bug must not leave calls without a response
            _log.exception("internal error while serving a batch of etcd calls")
            for each in batch:
                each.call.end(*bug_status(error))

    async def _admit(self, first: Call) -> Identity | None:
        """Return the batch's identity, or None if its calls must be served alone."""
        try:
            who = await self._gateway.identify(first)
        except RaftosError:
            return None
        return who if who.grants.rate is None and self._gateway.can_serve_all else None

    async def _run(self, key: _Key, batch: list[_Queued], who: Identity) -> None:
        for each in batch:
            each.call.may_have_effect = True
        deadline = min([each.call.deadline for each in batch])
        if key.kind is _Kind.WRITE:
            failures = await self._write(batch, who, deadline)
        else:
            failures = await self._read(batch, who, deadline, is_stale=key.is_stale)
        self._batches.expect(len(batch))
        if failures:
            await asyncio.gather(*(self._fail(call, who, error) for call, error in failures))

    async def _fail(self, call: Call, who: Identity, error: RaftosError) -> None:
        call.end(*await self._gateway.status_of(call, who, error))

    async def _write(self, batch: list[_Queued], who: Identity, deadline: float) -> _Failures:
        service = self._service
        results = await service.commit_all(who, [each.request for each in batch], etcd.Done, deadline)
        failures: _Failures = []
        for (call, txn, response), done in zip(batch, results, strict=True):
            if isinstance(done, RaftosError):
                failures.append((call, done))
            else:
                build = responses.only_outcome if txn.alone else responses.transaction
                call.send(encode(response, build(done, service.header(done.revision))))
                call.end(0)
        return failures

    async def _read(
        self, batch: list[_Queued], who: Identity, deadline: float, *, is_stale: bool
    ) -> _Failures:
        service = self._service
        queries = [each.request for each in batch]
        results = await service.query_all(who, queries, deadline, stale=is_stale, answer=self._ranges.read)
        failures: _Failures = []
        for (call, query, _), found in zip(batch, results, strict=True):
            if isinstance(found, RaftosError):
                failures.append((call, found))
            elif found is None:
                call.has_large_value = not query.range_end
                call.serve_alone()
            else:
                revision, pairs = found
                kvs = pairs[: query.limit or None]
                more = len(kvs) < len(pairs)
                response = {"header": service.header(revision), "kvs": kvs, "more": more, "count": len(pairs)}
                call.send(encode("EncodedRangeResponse", response))
                call.end(0)
        return failures


def _batched_form(request: Any) -> etcd.Txn | etcd.Range | None:
    """Return a request's command or query, or None if it is served alone. Raises InvalidInput."""
    if type(request) is wire.PutRequest:
        return wire.alone(wire.put_step(request))
    if type(request) is wire.RangeRequest:
        plain = wire.RangeRequest(
            request.key, request.range_end, request.limit, serializable=request.serializable
        )
        return (
            etcd.Range(request.key, request.range_end, limit=max(0, request.limit))
            if request == plain
            else None
        )
    if wire.may_return_much(request):
        return None
    if type(request) is wire.DeleteRangeRequest:
        return wire.alone(wire.remove_step(request))
    txn = wire.transaction(request)
    return None if txn.is_read_only else txn
