"""A fast path for writes with repeated headers: cached parsing and routing, batched responses.

A client on a persistent connection sends an identical head (request line and headers) with each command; only
the body differs. Parsing, routing and authentication depend on the head alone, so their results are cached
and the body is decoded directly into the command's type. Commands that arrive in one event loop iteration, on
any number of connections, are submitted together, and one callback sends all their responses. Clients that
get responses together tend to send again together, so the batch waits briefly for them: each fsync then
covers more commands.

A request takes the normal path, through `App.answer`, if

* its head is not cached, or did not arrive in the same read as its body;
* it is not a JSON command, or its connection is not persistent;
* it is large, or is a renewal, which must not wait with other commands;
* its principal has a rate limit;
* its body is invalid: the normal path reports the error;
* its client has left much data unread, or pipelined it behind an unanswered request.

A head contains the credential, so the cache must be cleared whenever a credential changes, is revoked or
expires. Lookups use Python's keyed hash, so their timing reveals nothing about cached credentials.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

import msgspec
import structlog

from raftos.api.http.connection import Connection, Request
from raftos.api.http.requests import timeout_ms
from raftos.api.http.responses import Response
from raftos.api.routes.domains import command_response, path_of, read_write
from raftos.api.routes.health import member_headers
from raftos.errors import Fault, InvalidInput, RaftosError
from raftos.member.member import Member
from raftos.member.requests.proposer import Write
from raftos.member.requests.request_batches import RequestBatches
from raftos.rpc.base import Identity
from raftos.state.command import RENEWALS, Command
from raftos.state.domains.table import OFFERED

MAX_HEADS = 4_096
"""Maximum cached header blocks. Each includes Content-Length, so one client needs several entries."""

_COMMANDS = {path_of(tag): kind for tag, kind in OFFERED.items() if tag not in RENEWALS}

_log = structlog.get_logger(__name__)


class CachedHead(msgspec.Struct, frozen=True):
    """The cached result of parsing, routing and authenticating a request line and its headers."""

    route: str
    kind: type[Command]
    who: Identity
    timeout_ms: int
    body_bytes: int


class _QueuedCommand(NamedTuple):
    connection: Connection
    route: str
    write: Write
    began_s: float


class FastPath:
    """Serves commands whose HTTP headers were seen before from a cache, and submits them in batches.

    `render_error(error)` renders an error response, and `observe` records a request in the metrics.
    """

    def __init__(
        self,
        member: Member,
        render_error: Callable[[RaftosError], Response],
        observe: Callable[[str, int, float], None],
    ) -> None:
        self._member = member
        self._render_error = render_error
        self._observe = observe
        self._heads: dict[bytes, CachedHead] = {}
        self.generation = 0
        """The number of times that the header cache was cleared; used to detect outdated cache entries."""
        self._batches = RequestBatches(self._serve)

    def __len__(self) -> int:
        return len(self._heads)

    def cache(self, request: Request, changes: int) -> None:
        """Cache the route and identity of a served request, keyed by its raw headers.

        `changes` is the number of cache clears before the request was authenticated. If the cache was cleared
        since, nothing is stored, so that a credential revoked during the request is not cached again.
        """
        if changes != self.generation or request.who.grants.rate is not None:
            return
        kind = _COMMANDS.get(request.path)
        headers = request.headers
        if kind is None or not request.keep_alive or b"transfer-encoding" in headers or b"expect" in headers:
            return
        if len(self._heads) >= MAX_HEADS:
            oldest = next(iter(self._heads))
            del self._heads[oldest]
        self._heads[request.head] = CachedHead(
            request.path,
            kind,
            request.who,
            timeout_ms(request, self._member.config.request_timeout_ms),
            len(request.body),
        )

    def clear(self) -> None:
        """Clear the header cache, so that each client's next request is authenticated again."""
        self._heads.clear()
        self.generation += 1

    def take(self, connection: Connection, head: bytes, body: bytes) -> bool:
        """Queue a command whose headers are cached. Return False if the request must be parsed in full."""
        cached = self._heads.get(head)
        if cached is None or cached.body_bytes != len(body):
            return False
        # Audit entries use the cached address, so it must match.
        if cached.who.address not in {"", connection.remote}:
            return False
        try:
            write = read_write(cached.kind, body)
        except InvalidInput:
            return False
        call = _QueuedCommand(connection, cached.route, write, time.perf_counter())
        self._batches.add((cached.who, cached.timeout_ms), call)
        return True

    async def _serve(self, shared: tuple[Identity, int], calls: list[_QueuedCommand]) -> None:
        """Submit commands with the same identity and timeout, and send each response on its connection."""
        who, timeout = shared
        deadline = time.monotonic() + timeout / 1000
        try:
            outcomes = await self._member.submit(who, [call.write for call in calls], deadline)
            responses = [self._response(outcome) for outcome in outcomes]
        except Exception as error:  # noqa: BLE001 - a bug must not leave connections without a response
            _log.exception("internal error while serving a batch of commands")
            bug = Fault(f"a bug in raftos: {type(error).__name__}; see the member's log")
            responses = [self._render_error(bug) for _ in calls]
        stamp = member_headers(self._member)
        now_s = time.perf_counter()
        self._batches.expect(len(calls))
        for call, response in zip(calls, responses, strict=True):
            response.headers += stamp
            call.connection.reply(response)
            self._observe(call.route, response.status, now_s - call.began_s)

    def _response(self, outcome: bytes | RaftosError) -> Response:
        return self._render_error(outcome) if isinstance(outcome, RaftosError) else command_response(outcome)
