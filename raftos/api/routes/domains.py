"""The routes that follow from the domains: `POST /v1/kv/put` from `kv.put`, `GET /v1/kv/get` from `kv.get`.

Nothing here knows a domain. A new command or query is a route as soon as its domain is registered.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from raftos.api.http import codec
from raftos.api.http.connection import Request
from raftos.api.http.requests import content_type, deadline
from raftos.api.http.responses import JSON, Response, encode_json
from raftos.errors import InvalidInput, RaftosError
from raftos.member.member import Member
from raftos.member.reads import Consistency
from raftos.member.requests.proposer import Outcome, Write
from raftos.state.command import Command, Query, tag_of
from raftos.state.domains.services import FindInstances
from raftos.state.domains.table import OFFERED, QUERIES

Handler = Callable[[Request], Awaitable[Response]]

_OK_KEY_BYTES = 4
_decode = msgspec.msgpack.Decoder().decode


def routes(member: Member) -> dict[str, dict[str, Handler]]:
    """Path -> method -> handler, for every registered query, and every command that is not internal."""
    found: dict[str, dict[str, Handler]] = {}
    for tag, command in OFFERED.items():
        found.setdefault(path_of(tag), {})["POST"] = _command_handler(member, command)
    for tag, query in QUERIES.items():
        found.setdefault(path_of(tag), {})["GET"] = _query_handler(member, query)
    return found


def path_of(tag: str) -> str:
    """`"kv.put"` -> `"/v1/kv/put"`."""
    return "/v1/" + tag.replace(".", "/")


def value_of(outcome: Outcome) -> Any:
    """The plain value of an encoded `Ok`. Raises the error that it is instead."""
    if isinstance(outcome, RaftosError):
        raise outcome
    return _decode(memoryview(outcome)[_OK_KEY_BYTES:])


def consistency_of(value: Any) -> Consistency:
    if value == "linearizable":
        return "linearizable"
    if value == "stale":
        return "stale"
    raise InvalidInput("`consistency` must be `linearizable` or `stale`")


def _command_handler(member: Member, kind: type[Command]) -> Handler:
    tag = tag_of(kind)

    async def answer(request: Request) -> Response:
        member.allow(request.who, tag)  # Before its body is looked at.
        content_type(request, JSON)
        write = read_write(kind, request.body)
        until = deadline(request, member.config.request_timeout_ms)
        [outcome] = await member.submit(request.who, [write], until)
        return answer_of(outcome)

    return answer


def read_write(kind: type[Command], body: bytes) -> Write:
    """The command in a JSON body, with its request id if it has one. Raises InvalidInput."""
    fields = codec.decode_object(body)
    given = fields.pop("request_id", None)
    request_id = None if given is None else codec.request_id(given)
    return request_id, codec.typed(fields, kind)


def answer_of(outcome: Outcome) -> Response:
    """The answer to a command. Raises the error that the outcome is instead."""
    return Response(200, encode_json(codec.readable(value_of(outcome))))


def _discovery_defaults(member: Member, fields: dict[str, Any]) -> dict[str, Any]:
    """Discovery needs no quorum, and measures distance from this member unless the caller says otherwise."""
    labels = member.config.labels
    here = {"near": member.config.name, "zone": labels.get("zone", ""), "region": labels.get("region", "")}
    return {"consistency": "stale", **({} if here.keys() & fields.keys() else here)}


def _query_handler(member: Member, kind: type[Query]) -> Handler:
    tag = tag_of(kind)

    async def answer(request: Request) -> Response:
        member.allow(request.who, tag)
        fields = codec.parameters(request.query)
        if kind is FindInstances:
            fields = _discovery_defaults(member, fields) | fields
        consistency = consistency_of(fields.pop("consistency", "linearizable"))
        query = codec.typed(fields, kind, from_text=True)
        until = deadline(request, member.config.request_timeout_ms)
        [value] = await member.query(request.who, [query], consistency, until)
        if isinstance(value, RaftosError):
            raise value
        age = f"Raftos-Age-Ms: {member.reads.age_ms()}\r\n" if consistency == "stale" else ""
        return Response(200, encode_json(codec.readable(codec.plain(value))), headers=age)

    return answer
