"""`POST /v1/batch`: many commands and queries in one request, in JSON or msgpack.

Independent, in order, not atomic, one result each. All commands become one proposal; the queries run
when the writes of the same batch are answered. An item that is wrong gets its error in its place and
the others go on: a batch is often the work of many callers who do not know of each other.

In msgpack this is the fast path of the SDK: a whole batch is decoded at once, straight into commands,
and successful results are passed through as they came out of the log.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from functools import reduce
from operator import or_
from typing import Any

import msgspec

from raftos.api.http import codec
from raftos.api.http.connection import Request
from raftos.api.http.requests import checked_timeout_ms, content_type, timeout_ms
from raftos.api.http.responses import JSON, MSGPACK, Response, encode_json, encode_msgpack, error_body
from raftos.api.routes.domains import value_of
from raftos.errors import UNDECODABLE, InvalidInput, RaftosError, TooLarge
from raftos.member.member import Member
from raftos.member.reads import Consistency
from raftos.member.requests.proposer import Write
from raftos.rpc.base import Identity
from raftos.state.command import Query
from raftos.state.domains.table import OFFERED, QUERIES

MAX_ITEMS = 2_000

AnyCommand: Any = reduce(or_, OFFERED.values())
AnyQuery: Any = reduce(or_, QUERIES.values())


class Item(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One command or one query."""

    request_id: bytes | None = None
    command: AnyCommand | None = None
    query: AnyQuery | None = None
    consistency: Consistency = "linearizable"


class Batch(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    items: list[Item]
    timeout_ms: int | None = None


class _Envelope(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    items: list[dict[str, Any]]
    timeout_ms: int | None = None


_decode_batch = msgspec.msgpack.Decoder(Batch).decode
_decode_plain = msgspec.msgpack.Decoder().decode

Outcome = bytes | RaftosError | Any
"""An encoded `Ok`, an error, or the typed value of a query."""
Leader = Callable[[], str | None]
"""Says who leads, for those who may try again there."""


class BatchRoute:
    """The handler of `POST /v1/batch`."""

    def __init__(self, member: Member) -> None:
        self._member = member

    async def __call__(self, request: Request) -> Response:
        kind = content_type(request, JSON, MSGPACK)
        items, given_ms = _read(request.body, kind)
        if len(items) > MAX_ITEMS:
            raise TooLarge(f"a batch is limited to {MAX_ITEMS} items; send the rest in another one")
        self._member.rate_limiter.charge(request.who, max(0, len(items) - 1))
        default_ms = self._member.config.request_timeout_ms
        wait_ms = timeout_ms(request, default_ms) if given_ms is None else checked_timeout_ms(given_ms)
        until = time.monotonic() + wait_ms / 1000
        outcomes = await self._run(request.who, items, until)
        if kind == MSGPACK:
            return Response(200, _render_msgpack(items, outcomes, self._member.roster.leader_name), MSGPACK)
        return Response(200, _render_json(items, outcomes, self._member.roster.leader_name))

    async def _run(self, who: Identity, items: Sequence[Item | RaftosError], until: float) -> list[Outcome]:
        outcomes: list[Outcome] = list(items)
        writes: dict[int, Write] = {}
        queries: dict[Consistency, dict[int, Query]] = {"linearizable": {}, "stale": {}}
        for place, item in enumerate(items):
            if isinstance(item, RaftosError):
                continue
            if (item.command is None) == (item.query is None):
                outcomes[place] = InvalidInput("an item must have either a `command` or a `query`")
            elif item.query is not None:
                queries[item.consistency][place] = item.query
            elif item.command is not None:
                writes[place] = (item.request_id, item.command)
        if writes:
            _fill(outcomes, writes, await self._member.submit(who, list(writes.values()), until))
        for consistency, asked in queries.items():
            if asked:
                answers = await self._member.query(who, list(asked.values()), consistency, until)
                _fill(outcomes, asked, answers)
        return outcomes


def _fill(outcomes: list[Outcome], places: Iterable[int], found: Sequence[Outcome]) -> None:
    for place, outcome in zip(places, found, strict=True):
        outcomes[place] = outcome


# Reading.


def _read(body: bytes, kind: str) -> tuple[Sequence[Item | RaftosError], int | None]:
    """The items of a batch and its timeout. Raises InvalidInput when it is not a batch at all."""
    if kind == JSON:
        return _read_one_by_one(codec.decode_object(body))
    try:
        try:
            batch = _decode_batch(body)
        except msgspec.ValidationError:
            # Perhaps one item of many is wrong: find out which, and serve the others.
            return _read_one_by_one(_decode_plain(body))
    except UNDECODABLE as error:
        raise InvalidInput(f"the body is not msgpack: {error}") from None
    return batch.items, batch.timeout_ms


def _read_one_by_one(value: Any) -> tuple[Sequence[Item | RaftosError], int | None]:
    envelope = codec.typed(value, _Envelope)
    return [_read_item(item) for item in envelope.items], envelope.timeout_ms


def _read_item(item: dict[str, Any]) -> Item | RaftosError:
    try:
        given = item.get("request_id")
        if given is not None and not isinstance(given, bytes):
            item = item | {"request_id": codec.request_id(given)}
        return codec.typed(item, Item)
    except InvalidInput as error:
        return error


# Writing.


def _render_msgpack(
    items: Sequence[Item | RaftosError], outcomes: Sequence[Outcome], leader: Leader
) -> bytes:
    """`{"results": [...]}`: what came out of the log is already `{"ok": value}`."""
    parts = [_MSGPACK_HEAD, len(outcomes).to_bytes(4, "big")]
    for item, outcome in zip(items, outcomes, strict=True):
        if isinstance(outcome, RaftosError):
            parts.append(encode_msgpack({"error": error_body(outcome, leader())}))
        elif isinstance(item, Item) and item.query is not None:
            parts.append(encode_msgpack({"ok": outcome}))
        else:
            parts.append(outcome)
    return b"".join(parts)


_MSGPACK_HEAD = b"\x81\xa7results\xdd"


def _render_json(items: Sequence[Item | RaftosError], outcomes: Sequence[Outcome], leader: Leader) -> bytes:
    results: list[dict[str, Any]] = []
    for item, outcome in zip(items, outcomes, strict=True):
        try:
            results.append({"ok": codec.readable(_plain_value(item, outcome))})
        except RaftosError as error:
            results.append({"error": error_body(error, leader())})
    return encode_json({"results": results})


def _plain_value(item: Item | RaftosError, outcome: Outcome) -> Any:
    if isinstance(outcome, RaftosError):
        raise outcome
    if isinstance(item, Item) and item.query is not None:
        return codec.plain(outcome)
    return value_of(outcome)
