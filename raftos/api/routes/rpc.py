"""HTTP routes derived from RPC methods: `cluster.promote` is `POST /v1/cluster/promote`.

A msgpack request gets a msgpack response, which carries bytes natively. All other requests get JSON.
"""

from __future__ import annotations

import asyncio
import gzip
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from raftos.api.http import codec
from raftos.api.http.connection import Request
from raftos.api.http.requests import content_type, deadline
from raftos.api.http.responses import JSON, MSGPACK, Response, StreamResponse, encode_json, encode_msgpack
from raftos.api.routes.domains import Handler
from raftos.api.routes.older_clients import sdk_of, with_newer_options
from raftos.errors import NotReady, RaftosError
from raftos.member.auth.authorizer import ACCESS_CHANGED
from raftos.member.member import Member
from raftos.member.policy import barriers
from raftos.rpc.base import Identity, Served, Verb
from raftos.rpc.definitions import CompareDefinition

Finisher = Callable[[Request, Any, Any], tuple[Any, str]]
"""Adapts an RPC's result to HTTP: (HTTP request, RPC request, result) -> (result to send, headers)."""


def routes(
    member: Member, served: Iterable[Served], finishers: Mapping[str, Finisher]
) -> dict[str, dict[str, Handler]]:
    """Return the RPC routes: path -> method -> handler.

    `finishers` maps the name of an RPC, such as login, to a function that adapts its result to HTTP.
    """
    table: dict[str, dict[str, Handler]] = {}
    for each in served:
        table.setdefault(each.verb.route, {})[each.verb.method] = _handler(
            member, each, finishers.get(each.verb.name)
        )
    return table


def _handler(member: Member, served: Served, finish: Finisher | None) -> Handler:
    """Return the HTTP handler of one RPC, which authorizes, decodes, serves and encodes it."""
    verb, serve = served

    async def handle(request: Request) -> Response:
        if not verb.is_open:
            member.allow(request.who, verb.name)
        arguments, kind = _read(request, verb)
        until = deadline(request, max(member.config.request_timeout_ms, verb.default_timeout_ms))
        if not verb.is_open:
            request.who = await member.authorizer.authorize(request.who, verb.name, arguments, until)
        if isinstance(arguments, CompareDefinition) and kind == MSGPACK:
            level = sdk_of(request).level
            arguments = CompareDefinition(
                await with_newer_options(member, request.who, arguments.command, level, until)
            )
        try:
            result = await serve(arguments, request.who, until)
            if verb.name in barriers.READS:
                _authorize_again(member, request.who, verb.name, arguments, result)
        except RaftosError as error:
            member.writes.done(request.who, verb.name, arguments, error)
            raise
        member.writes.done(request.who, verb.name, arguments, None)
        result, headers = finish(request, arguments, result) if finish else (result, "")
        if isinstance(result, Response):  # The handler returned a streamed response.
            return result
        if kind == MSGPACK:
            return Response(200, encode_msgpack(result), MSGPACK, headers)
        body = encode_json(codec.readable(codec.plain(result)))
        if verb.is_long and "gzip" in (request.header(b"accept-encoding") or ""):
            body = await asyncio.to_thread(gzip.compress, body, 6)
            headers += "Content-Encoding: gzip\r\nVary: Accept-Encoding\r\n"
        return Response(200, body, JSON, headers)

    return handle


def _authorize_again(member: Member, who: Identity, name: str, arguments: Any, result: object) -> None:
    """Withhold a result if its read barrier has reduced the caller's access. Raises RaftosError."""
    try:
        current = member.still_allow(who, name, arguments)
        # A handler may have made further checks with the former role and grants.
        if current.role != who.role or not current.grants.reads_all_of(who.grants):
            raise NotReady(ACCESS_CHANGED)
    except RaftosError:
        if isinstance(result, StreamResponse):
            result.close()
        raise


def _read(request: Request, verb: Verb[Any, Any]) -> tuple[Any, str]:
    """Decode an RPC request and choose its response type. Raises InvalidInput, UnsupportedMediaType."""
    if verb.method == "GET":
        return codec.typed(codec.parameters(request.query), verb.request, from_text=True), JSON
    kind = content_type(request, JSON, MSGPACK)
    if kind == MSGPACK:
        return codec.decode_msgpack(request.body, verb.request), kind
    return codec.typed(codec.decode_object(request.body), verb.request), kind
