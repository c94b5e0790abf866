"""HTTP routes derived from RPC methods: `cluster.promote` is `POST /v1/cluster/promote`.

A request that carries msgpack is answered in msgpack, in which bytes need no rule; anything else in JSON.
"""

from __future__ import annotations

import asyncio
import gzip
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from raftos.api.http import codec
from raftos.api.http.connection import Request
from raftos.api.http.requests import content_type, deadline
from raftos.api.http.responses import JSON, MSGPACK, Response, encode_json, encode_msgpack
from raftos.api.routes.domains import Handler
from raftos.errors import RaftosError
from raftos.member.member import Member
from raftos.rpc.base import Served, Verb

Dress = Callable[[Request, Any, Any], tuple[Any, str]]
"""`dress(request, wanted, given)` gives the answer as it is sent, and headers for it."""


def routes(
    member: Member, served: Iterable[Served], dressed: Mapping[str, Dress]
) -> dict[str, dict[str, Handler]]:
    """Path -> method -> handler. `dressed` has the names of verbs whose answers depend on HTTP."""
    found: dict[str, dict[str, Handler]] = {}
    for each in served:
        found.setdefault(each.verb.route, {})[each.verb.method] = _handler(
            member, each, dressed.get(each.verb.name)
        )
    return found


def _handler(member: Member, served: Served, dress: Dress | None) -> Handler:
    verb, serve = served

    async def answer(request: Request) -> Response:
        if not verb.is_open:
            member.allow(request.who, verb.name)
        wanted, kind = _read(request, verb)
        until = deadline(request, member.config.request_timeout_ms)
        if not verb.is_open:
            await member.authorizer.authorize(request.who, verb.name, wanted, until)
        try:
            given = await serve(wanted, request.who, until)
        except RaftosError as error:
            member.writes.done(request.who, verb.name, wanted, error)
            raise
        member.writes.done(request.who, verb.name, wanted, None)
        given, headers = dress(request, wanted, given) if dress else (given, "")
        if isinstance(given, Response):  # It sends its body piece by piece.
            return given
        if kind == MSGPACK:
            return Response(200, encode_msgpack(given), MSGPACK, headers)
        body = encode_json(codec.readable(codec.plain(given)))
        if verb.is_long and "gzip" in (request.header(b"accept-encoding") or ""):
            body = await asyncio.to_thread(gzip.compress, body, 6)
            headers += "Content-Encoding: gzip\r\nVary: Accept-Encoding\r\n"
        return Response(200, body, JSON, headers)

    return answer


def _read(request: Request, verb: Verb[Any, Any]) -> tuple[Any, str]:
    """The request, and the content type of its answer. Raises InvalidInput, UnsupportedMediaType."""
    if verb.method == "GET":
        return codec.typed(codec.parameters(request.query), verb.request, from_text=True), JSON
    kind = content_type(request, JSON, MSGPACK)
    if kind == MSGPACK:
        return codec.unpacked(request.body, verb.request), kind
    return codec.typed(codec.decode_object(request.body), verb.request), kind
