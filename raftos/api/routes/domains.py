"""Routes generated from the domains: `POST /v1/kv/put` from `kv.put`, `GET /v1/kv/get` from `kv.get`.

A new command or query gets a route as soon as its domain is registered.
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
    """Return a route (path -> method -> handler) for every query and every command that is not internal."""
    table: dict[str, dict[str, Handler]] = {}
    for tag, command in OFFERED.items():
        table.setdefault(path_of(tag), {})["POST"] = _command_handler(member, command)
    for tag, query in QUERIES.items():
        table.setdefault(path_of(tag), {})["GET"] = _query_handler(member, query)
    return table


def path_of(tag: str) -> str:
    """Return the URL path of a command or query: `"kv.put"` -> `"/v1/kv/put"`."""
    return "/v1/" + tag.replace(".", "/")


def value_of(outcome: Outcome) -> Any:
    """Decode the value of an encoded `Ok`. If the outcome is an error, raise it."""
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

    async def handle(request: Request) -> Response:
        member.allow(request.who, tag)  # Authorize before parsing the body.
        content_type(request, JSON)
        write = read_write(kind, request.body)
        until = deadline(request, member.config.request_timeout_ms)
        [outcome] = await member.submit(request.who, [write], until)
        return command_response(outcome)

    return handle


def read_write(kind: type[Command], body: bytes) -> Write:
    """Decode a JSON body into its optional request id and its command. Raises InvalidInput."""
    fields = codec.decode_object(body)
    raw_id = fields.pop("request_id", None)
    request_id = None if raw_id is None else codec.request_id(raw_id)
    return request_id, codec.typed(fields, kind)


def command_response(outcome: Outcome) -> Response:
    """Render a command's outcome as a JSON response. If the outcome is an error, raise it."""
    return Response(200, encode_json(codec.readable(value_of(outcome))))


def _discovery_defaults(member: Member, fields: dict[str, Any]) -> dict[str, Any]:
    """Return the defaults of a service discovery query.

    It is a stale read, which needs no quorum. Distance is measured from this member unless the caller gives a
    location.
    """
    labels = member.config.labels
    here = {"near": member.config.name, "zone": labels.get("zone", ""), "region": labels.get("region", "")}
    return {"consistency": "stale", **({} if here.keys() & fields.keys() else here)}


def _query_handler(member: Member, kind: type[Query]) -> Handler:
    tag = tag_of(kind)

    async def handle(request: Request) -> Response:
        member.allow(request.who, tag)
        fields = codec.parameters(request.query)
        if kind is FindInstances:
            fields = _discovery_defaults(member, fields) | fields
        consistency = consistency_of(fields.pop("consistency", "linearizable"))
        query = codec.typed(fields, kind, from_text=True)
        until = deadline(request, member.config.request_timeout_ms)
        value = await member.query_one(request.who, query, until, consistency)
        age = f"Raftos-Age-Ms: {member.reads.age_ms()}\r\n" if consistency == "stale" else ""
        return Response(200, encode_json(codec.readable(codec.plain(value))), headers=age)

    return handle
