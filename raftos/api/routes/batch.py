"""`POST /v1/batch`: many commands and queries in one request, in JSON or msgpack.

Items are independent, ordered and not atomic, and each has one result. All commands form one proposal, and
the queries run after the commands complete. An invalid item gets an error as its result without affecting the
others, because a batch often combines the calls of unrelated callers.

With msgpack this is the SDK's fast path: the whole batch is decoded directly into commands in one call, and
successful results are passed through without re-encoding.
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
    """A batch item: one command or one query."""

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
"""The result of a batch item: a command's encoded `Ok`, an error, or a query's typed value."""
Leader = Callable[[], str | None]
"""Returns the leader's name, which retryable errors include as a hint."""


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
        for index, item in enumerate(items):
            if isinstance(item, RaftosError):
                continue
            if (item.command is None) == (item.query is None):
                outcomes[index] = InvalidInput("an item must have either a `command` or a `query`")
            elif item.query is not None:
                queries[item.consistency][index] = item.query
            elif item.command is not None:
                writes[index] = (item.request_id, item.command)
        if writes:
            _fill(outcomes, writes, await self._member.submit(who, list(writes.values()), until))
        for consistency, pending in queries.items():
            if pending:
                results = await self._member.query(who, list(pending.values()), consistency, until)
                _fill(outcomes, pending, results)
        return outcomes


def _fill(outcomes: list[Outcome], indexes: Iterable[int], results: Sequence[Outcome]) -> None:
    for index, outcome in zip(indexes, results, strict=True):
        outcomes[index] = outcome


# Decoding requests.


def _read(body: bytes, kind: str) -> tuple[Sequence[Item | RaftosError], int | None]:
    """Decode a batch into its items and its timeout. Raises InvalidInput if the body is not a batch."""
    if kind == JSON:
        return _read_one_by_one(codec.decode_object(body))
    try:
        try:
            batch = _decode_batch(body)
        except msgspec.ValidationError:
            # The batch failed to decode as a whole: decode each item, so that the valid ones are served.
            return _read_one_by_one(_decode_plain(body))
    except UNDECODABLE as error:
        raise InvalidInput(f"the body is not msgpack: {error}") from None
    return batch.items, batch.timeout_ms


def _read_one_by_one(value: Any) -> tuple[Sequence[Item | RaftosError], int | None]:
    envelope = codec.typed(value, _Envelope)
    return [_read_item(item) for item in envelope.items], envelope.timeout_ms


def _read_item(item: dict[str, Any]) -> Item | RaftosError:
    try:
        raw_id = item.get("request_id")
        if raw_id is not None and not isinstance(raw_id, bytes):
            item = item | {"request_id": codec.request_id(raw_id)}
        return codec.typed(item, Item)
    except InvalidInput as error:
        return error


# Encoding responses.


def _render_msgpack(
    items: Sequence[Item | RaftosError], outcomes: Sequence[Outcome], leader: Leader
) -> bytes:
    """Encode `{"results": [...]}` as msgpack. Command results are already encoded as `{"ok": value}`."""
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
