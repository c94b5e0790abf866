"""A fast path for writes with repeated headers: cached parsing and routing, batched responses.

A client that keeps its connection sends the same head with each command, byte for byte, and another body.
What the gate, the routes and the parser make of a request follows from its head alone, so that is kept, and
the body goes straight to the command's type. The commands of one turn of the event loop, from any number of
connections, are submitted together, and one callback sends all their answers. Clients that are answered
together ask again almost together: those are waited for a moment, as each sync of the disks then serves more.

A request goes the long way, through `App.answer`, if

* its head is new, or did not come in one piece with its body;
* it is no command in JSON, or its connection does not stay;
* its principal has a rate limit;
* its body cannot be read: the long way says why;
* its client left much unread, or sent it before it had the answer to the one before.

A head has the credential in it: `forget` all of them when one is changed, revoked or runs out. They are found
by Python's keyed hash, so the time it takes tells nothing of them.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable
from typing import NamedTuple

import msgspec
import structlog

from raftos.api.http.connection import Connection, Request
from raftos.api.http.requests import timeout_ms
from raftos.api.http.responses import Response, time_headers
from raftos.api.routes.domains import answer_of, path_of, read_write
from raftos.errors import Fault, InvalidInput, RaftosError
from raftos.member.member import Member
from raftos.member.requests.proposer import Write
from raftos.rpc.base import Identity
from raftos.state.command import Command
from raftos.state.domains.table import OFFERED

MAX_HEADS = 4_096
"""A head names the length of its body, so one client has several."""
GATHER_S = 0.001
"""How long the commands of clients that were answered just now are waited for."""

_COMMANDS = {path_of(tag): kind for tag, kind in OFFERED.items()}

_log = structlog.get_logger(__name__)


class Known(msgspec.Struct, frozen=True):
    """All that a head says."""

    route: str
    kind: type[Command]
    who: Identity
    timeout_ms: int
    body_bytes: int


class _Call(NamedTuple):
    connection: Connection
    route: str
    write: Write
    began_s: float


class FastPath:
    """The heads of one member's API. `refusal(error)` renders an error, `observe` counts a request served."""

    def __init__(
        self,
        member: Member,
        refusal: Callable[[RaftosError], Response],
        observe: Callable[[str, int, float], None],
    ) -> None:
        self._member = member
        self._refusal = refusal
        self._observe = observe
        self._heads: dict[bytes, Known] = {}
        self.changes = 0
        """How often everything was forgotten."""
        self._waiting: defaultdict[tuple[Identity, int], list[_Call]] = defaultdict(list)
        self._serving: set[asyncio.Task[None]] = set()
        self._count = 0
        """How many commands wait."""
        self._expected = 0
        """How many clients were answered together, and have not asked again."""
        self._timer: asyncio.Handle | None = None

    def __len__(self) -> int:
        return len(self._heads)

    def learn(self, request: Request, changes: int) -> None:
        """Remember the head of a request that was served; `changes` is from before it was judged.

        A credential that was revoked while its command was under way is not let in again.
        """
        if changes != self.changes or request.who.grants.rate is not None:
            return
        kind = _COMMANDS.get(request.path)
        headers = request.headers
        if kind is None or not request.keep_alive or b"transfer-encoding" in headers or b"expect" in headers:
            return
        if len(self._heads) >= MAX_HEADS:
            del self._heads[next(iter(self._heads))]
        self._heads[request.head] = Known(
            request.path,
            kind,
            request.who,
            timeout_ms(request, self._member.config.request_timeout_ms),
            len(request.body),
        )

    def forget(self) -> None:
        """Judge every head anew from now on."""
        self._heads.clear()
        self.changes += 1

    def take(self, connection: Connection, head: bytes, body: bytes) -> bool:
        """Serve a command, if its head is known; False if it has to go the long way."""
        known = self._heads.get(head)
        if known is None or known.body_bytes != len(body):
            return False
        if known.who.address not in {"", connection.remote}:  # The audit says where somebody asks from.
            return False
        try:
            write = read_write(known.kind, body)
        except InvalidInput:
            return False
        call = _Call(connection, known.route, write, time.perf_counter())
        self._waiting[known.who, known.timeout_ms].append(call)
        self._count += 1
        loop = asyncio.get_running_loop()
        if self._count == max(1, self._expected):
            if self._timer is not None:
                self._timer.cancel()
            self._timer = loop.call_soon(self._hand_over)
        elif self._timer is None:
            self._timer = loop.call_later(GATHER_S, self._hand_over)
        return True

    def _hand_over(self) -> None:
        waiting, self._waiting = self._waiting, defaultdict(list)
        self._expected = max(0, self._expected - self._count)
        self._count, self._timer = 0, None
        for (who, timeout), calls in waiting.items():
            task = asyncio.get_running_loop().create_task(self._serve(who, timeout, calls))
            self._serving.add(task)
            task.add_done_callback(self._serving.discard)

    async def _serve(self, who: Identity, timeout: int, calls: list[_Call]) -> None:
        deadline = time.monotonic() + timeout / 1000
        try:
            outcomes = await self._member.submit(who, [call.write for call in calls], deadline)
            answers = [self._answer(outcome) for outcome in outcomes]
        except Exception as error:  # noqa: BLE001 - a bug of ours must not leave connections without an answer
            _log.exception("commands ended in a bug")
            bug = Fault(f"a bug in raftos: {type(error).__name__}; see the member's log")
            answers = [self._refusal(bug) for _ in calls]
        stamp = time_headers(self._member.consensus.cluster_time_ms(), self._member.machine.ahead_ms)
        now_s = time.perf_counter()
        self._expected = len(calls)
        for call, answer in zip(calls, answers, strict=True):
            answer.headers += stamp
            call.connection.reply(answer)
            self._observe(call.route, answer.status, now_s - call.began_s)

    def _answer(self, outcome: bytes | RaftosError) -> Response:
        return self._refusal(outcome) if isinstance(outcome, RaftosError) else answer_of(outcome)
