"""HTTP/1.1 to one member: keep-alive connections, one request at a time on each.

A client sends many small requests to few members, so it implements HTTP directly on httptools (uvicorn's C
parser). That takes a third of aiohttp's CPU time per request, and the CLI starts 0.3 s sooner
(`docs/decisions/requests.md`). A simple response that arrives in one piece bypasses the parser.

An attempt without a response raises an error that says whether the request was sent:

    Unreachable   no connection was made, so nothing was sent
    Silent        the request was sent and timed out                 (an OutcomeUnknown)
    Broken        the request was sent and the connection broke      (an OutcomeUnknown)
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import TypeVar, cast

import httptools
import msgspec

from raftos.client.http.shared_names import create_connection
from raftos.client.http.trust import REMEDIES, Trust
from raftos.errors import Denied, OutcomeUnknown, RaftosError, Unreachable
from raftos.security import tls

CONNECT_TIMEOUT_S = 0.5
"""How long one attempt waits for a connection."""
MAX_HANDSHAKE_S = 30.0
"""The total timeout for establishing one connection, which may span several attempts."""
IDLE_S = 30.0
"""A connection that was idle for longer is not reused, because the member may be about to close it."""
MAX_ADOPTED = 4
"""How many idle connections to one address a pool keeps when it takes over those of its lender."""
_CLOSED = "it closed the connection, as a load balancer does if no member is ready"


Made = TypeVar("Made", bound=asyncio.BaseProtocol)
_Dialled = tuple[asyncio.Transport, asyncio.BaseProtocol]
Watch = Callable[[asyncio.Transport], AbstractContextManager[object]]
"""Supervises a connection during one request (`watchdog.py`)."""
Ended = Callable[["Answer | OSError"], None]
"""A callback that is called once with a request's response, a TimeoutError or a ConnectionError."""


class Silent(OutcomeUnknown):
    """The request was sent, but no response arrived before the timeout."""


class Broken(OutcomeUnknown):
    """The request was sent, but the connection broke or the response was invalid."""


class Foreign(Unreachable):
    """The host does not accept this client, as if in another cluster. The final error is `rejection`."""

    rejection: RaftosError


class Answer(msgspec.Struct, frozen=True):
    """A response: its status, body, content type, and the member's cluster time in milliseconds.

    `ahead_ms` is how far wall-clock time is ahead of cluster time. `members` lists the endpoints of all
    members, separated by spaces, if the request asked for them. `has_quorum` is false if the member says that
    it has lost its quorum.
    """

    status: int
    body: bytes
    content_type: str
    time_ms: int | None
    ahead_ms: int = 0
    members: str = ""
    has_quorum: bool = True
    is_last: bool = False
    """Whether the member closes the connection after this response, or tells the client to leave it."""


def parse_simple_response(data: bytes) -> Answer | None:
    """Fast path: parse `data` if it is exactly one simple 200 response; None if it needs the full parser."""
    end = data.find(b"\r\n\r\n")
    if end < 0 or not data.startswith(b"HTTP/1.1 200 OK\r\n"):
        return None
    head = data[:end].lower()
    length = _field(head, b"\r\ncontent-length: ")
    if not length.isdigit() or len(data) != end + 4 + int(length):
        return None
    if b"\r\nconnection:" in head or b"\r\ntransfer-encoding:" in head or b"\r\nraftos-leave:" in head:
        return None
    stamp = _field(head, b"\r\nraftos-time: ")
    content_type = _field(head, b"\r\ncontent-type: ").decode("latin-1")
    ahead = _field(head, b"\r\nraftos-ahead-ms: ")
    members = _field(head, b"\r\nraftos-members: ").decode("latin-1")
    has_quorum = b"\r\nraftos-quorum: lost" not in head
    time_ms, ahead_ms = _parse_times(stamp, ahead)
    return Answer(
        200, data[end + 4 :], content_type, time_ms, ahead_ms=ahead_ms, members=members, has_quorum=has_quorum
    )


def _parse_times(stamp: bytes, ahead: bytes) -> tuple[int | None, int]:
    """Parse the `Raftos-Time` and `Raftos-Ahead-Ms` headers; invalid values give None and 0."""
    time_ms = int(stamp) if stamp.isdigit() else None
    return time_ms, int(ahead) if ahead.removeprefix(b"-").isdigit() else 0


def _field(head: bytes, name: bytes) -> bytes:
    """Return a header's value, or empty bytes. `name` includes the leading CRLF and the trailing `: `."""
    start = head.find(name)
    if start < 0:
        return b""
    start += len(name)
    end = head.find(b"\r\n", start)
    return head[start:] if end < 0 else head[start:end]


class Connection(asyncio.Protocol):
    """A keep-alive connection to a member. It is `reusable` while open and idle."""

    def __init__(self) -> None:
        self.used_at = time.monotonic()
        self._transport: asyncio.Transport | None = None
        self._parser = httptools.HttpResponseParser(self)
        self._parsing = False
        """Whether the parser holds a partial response."""
        self._ended: Ended | None = None
        self._timer: asyncio.TimerHandle
        self._headers: dict[bytes, bytes] = {}
        self._body: list[bytes] = []
        self._lost = asyncio.get_running_loop().create_future()

    def begin(self, request: bytes, timeout_s: float, ended: Ended) -> None:
        """Send a request and pass its outcome to `ended`. The connection must be `reusable`."""
        self._ended = ended
        self._timer = asyncio.get_running_loop().call_later(timeout_s, self._break, TimeoutError())
        self.transport.write(request)

    @property
    def transport(self) -> asyncio.Transport:
        assert self._transport is not None
        return self._transport

    @property
    def reusable(self) -> bool:
        return self._ended is None and self._transport is not None and not self._transport.is_closing()

    def abort(self) -> None:
        """Close the connection immediately, discarding any response in flight."""
        if self._transport is not None:
            self._transport.abort()

    async def close(self) -> None:
        """Abort the connection and wait until its socket is gone. A TLS shutdown would wait for the peer."""
        if self._transport is not None:
            self._transport.abort()
            await self._lost

    # Callbacks of `asyncio.Protocol`, which the event loop calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Uvloop's transport has the methods of `asyncio.Transport` but is not a subclass.
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if (
            not self._parsing
            and self._ended is not None
            and (answer := parse_simple_response(data)) is not None
        ):
            self._end(answer)
            return
        self._parsing = True
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError as error:
            self._break(ConnectionError(f"invalid HTTP response ({error})"))

    def connection_lost(self, error: Exception | None) -> None:
        self._break(ConnectionResetError("the connection was closed"))
        if not self._lost.done():
            self._lost.set_result(None)

    def _break(self, error: OSError) -> None:
        """Abort the connection, and fail the request in flight."""
        self.abort()
        self._end(error)

    def _end(self, outcome: Answer | OSError) -> None:
        """Pass the outcome to the request in flight, if there is one."""
        ended, self._ended = self._ended, None
        if ended is not None:
            self._timer.cancel()
            self.used_at = time.monotonic()
            ended(outcome)

    # Callbacks of the httptools response parser

    def on_message_begin(self) -> None:
        self._headers = {}
        self._body = []

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers[name.lower()] = value

    def on_body(self, body: bytes) -> None:
        self._body.append(body)

    def on_message_complete(self) -> None:
        self._parsing = False
        if self._ended is None or not self._parser.should_keep_alive():
            self.abort()
        self._end(self._complete_answer())

    def _complete_answer(self) -> Answer:
        """Build the response from what the parser has collected."""
        stamp = self._headers.get(b"raftos-time", b"")
        time_ms, ahead_ms = _parse_times(stamp, self._headers.get(b"raftos-ahead-ms", b""))
        return Answer(
            status=self._parser.get_status_code(),
            body=b"".join(self._body),
            content_type=self._headers.get(b"content-type", b"").decode("latin-1"),
            time_ms=time_ms,
            ahead_ms=ahead_ms,
            members=self._headers.get(b"raftos-members", b"").decode("latin-1"),
            has_quorum=self._headers.get(b"raftos-quorum") != b"lost",
            is_last=not self._parser.should_keep_alive() or b"raftos-leave" in self._headers,
        )


class Address(msgspec.Struct, frozen=True):
    """A member's address. `url` is for messages, `netloc` for the Host header, `trust` for TLS."""

    url: str
    netloc: str
    host: str
    port: int
    trust: Trust | None = None


class Connections:
    """A pool of idle connections by address. It must be used from a single event loop."""

    def __init__(self, dialling: Dialer, lender: Connections | None = None) -> None:
        """If this pool has no idle connection, it takes over one of `lender` before it dials."""
        self._lender = lender
        self._dialer = dialling
        self._idle: defaultdict[Address, list[Connection]] = defaultdict(list)

    async def exchange(
        self, address: Address, request: bytes, timeout_s: float, watch: Watch = nullcontext
    ) -> Answer:
        """Send one request, connecting if needed; return the response. Raises Unreachable, Silent, Broken."""
        deadline = time.monotonic() + timeout_s
        if (connection := self.take(address)) is None:
            connection = await self._dialer.connect(address, timeout_s, Connection)
            if time.monotonic() >= deadline:
                self._release(address, connection)
                raise Unreachable(f"{address.url} accepted no connection within {timeout_s:.3g} s")
        answer: asyncio.Future[Answer | OutcomeUnknown] = asyncio.get_running_loop().create_future()

        def ended(outcome: Answer | OutcomeUnknown) -> None:
            if not answer.done():
                answer.set_result(outcome)

        self._begin(connection, address, request, deadline - time.monotonic(), ended)
        try:
            with watch(connection.transport):
                outcome = await answer
                if isinstance(outcome, OutcomeUnknown):
                    raise outcome
        except asyncio.CancelledError:
            connection.abort()
            raise
        return outcome

    def begin(
        self,
        address: Address,
        request: bytes,
        timeout_s: float,
        ended: Callable[[Answer | OutcomeUnknown], None],
    ) -> Connection | None:
        """Send a request on an idle connection, without a task. If none is idle, do nothing and return None.

        `ended` is called once, with the response or the error that `exchange` would raise.
        """
        connection = self.take(address)
        if connection is not None:
            self._begin(connection, address, request, timeout_s, ended)
        return connection

    def _begin(
        self,
        connection: Connection,
        address: Address,
        request: bytes,
        timeout_s: float,
        ended: Callable[[Answer | OutcomeUnknown], None],
    ) -> None:
        """Send a request on a connection. At its end, release the connection and call `ended`."""

        def end(outcome: Answer | OSError) -> None:
            """Release the connection, and report the response, or the error as Silent or Broken."""
            self._release(address, connection)
            if isinstance(outcome, Answer):
                ended(outcome)
            elif isinstance(outcome, TimeoutError):
                self.drop(address)
                ended(Silent(f"{address.url} did not respond within {timeout_s:.3g} s"))
            else:
                ended(Broken(f"lost the connection to {address.url}: {outcome}"))

        connection.begin(request, timeout_s, end)

    def drop(self, address: Address) -> None:
        """Close the idle connections to a member that has failed, because they would fail too."""
        for connection in self.take_all(address):
            connection.abort()

    def adopt(self, address: Address) -> None:
        """Take over the lender's idle connections, so that its next request dials."""
        assert self._lender is not None
        idle = self._idle[address] + self._lender.take_all(address)
        for connection in idle[:-MAX_ADOPTED]:
            connection.abort()
        self._idle[address] = idle[-MAX_ADOPTED:]

    def take_all(self, address: Address) -> list[Connection]:
        return self._idle.pop(address, [])

    async def close(self) -> None:
        idle = [connection for connections in self._idle.values() for connection in connections]
        self._idle.clear()
        await asyncio.gather(*(connection.close() for connection in idle))

    def take(self, address: Address) -> Connection | None:
        """Remove an idle connection from the pool, and return it."""
        idle = self._idle[address]
        while idle:
            connection = idle.pop()
            if connection.reusable and connection.used_at > time.monotonic() - IDLE_S:
                return connection
            connection.abort()
        return self._lender.take(address) if self._lender else None

    def _release(self, address: Address, connection: Connection) -> None:
        """Return a connection to the pool, or close it if it cannot be reused."""
        if connection.reusable:
            self._idle[address].append(connection)
        else:
            connection.abort()


class Dialer:
    """Establishes connections. It must be used from a single event loop.

    A request waits only `CONNECT_TIMEOUT_S` before it fails over, so a dead member delays it little. The
    oldest pending handshake continues in the background, and the next attempt on that member waits for it
    too; otherwise no handshake would ever finish when all members are slow. That attempt also starts a new
    handshake, because the old one can take seconds to notice that the member is back.
    """

    def __init__(self, on_denied: Callable[[Address, Denied], Exception] = lambda _, error: error) -> None:
        self._on_denied = on_denied
        """Returns the error to raise for a host that failed verification."""
        self._late: defaultdict[tuple[Address, object], list[asyncio.Task[_Dialled]]] = defaultdict(list)
        """Handshakes that continue in the background after their connection attempt timed out, oldest
        first.
        """

    async def connect(self, address: Address, timeout_s: float, protocol: Callable[[], Made]) -> Made:
        """Connect to a member, waiting at most `timeout_s` and at most `CONNECT_TIMEOUT_S`.

        Raises Unreachable, Denied (the server is not a member of this cluster), InvalidInput (no pin or CA to
        verify it with).
        """
        late = self._late[address, protocol]
        while late and _has_failed(late[0]):
            del late[0]
        dialled = [late.pop(0)] if late else []
        if not dialled or not dialled[0].done():
            dialled.append(asyncio.create_task(_connect(address, protocol), name="dial"))
        limit_s = min(timeout_s, CONNECT_TIMEOUT_S)
        try:
            done, _ = await asyncio.wait(dialled, timeout=limit_s, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                late.append(dialled.pop(0))
                raise Unreachable(f"{address.url} accepted no connection within {limit_s:.3g} s")
            finished = next((each for each in done if not _has_failed(each)), None) or next(iter(done))
            dialled.remove(finished)
            transport, connection = finished.result()
            if transport.is_closing():  # As by a proxy whose member is down. uvloop would reject a write.
                raise Unreachable(f"{address.url} cannot be reached: {_CLOSED}")
            return cast("Made", connection)
        except Denied as error:
            raise self._on_denied(address, error) from error.__cause__
        finally:
            for each in dialled:
                _cancel_dial(each)

    async def close(self) -> None:
        late = [dialled for each in self._late.values() for dialled in each]
        self._late.clear()
        if late:
            for dialled in late:
                _cancel_dial(dialled)
            await asyncio.wait(late)
            await asyncio.sleep(0)  # Sockets are closed in the next loop iteration.


def _has_failed(dialled: asyncio.Task[_Dialled]) -> bool:
    """Whether a dial has ended without a usable connection."""
    return dialled.done() and (dialled.exception() is not None or dialled.result()[0].is_closing())


def _cancel_dial(dialled: asyncio.Task[_Dialled]) -> None:
    """Cancel a dial, and close its connection if it has made one."""

    def abort(ended: asyncio.Task[_Dialled]) -> None:
        if not ended.cancelled() and ended.exception() is None:
            ended.result()[0].abort()

    dialled.cancel()
    dialled.add_done_callback(abort)


async def _open_verified(address: Address, protocol: Callable[[], asyncio.BaseProtocol]) -> _Dialled:
    """Open a connection, and with TLS verify that its host belongs to the cluster."""
    dial = partial(create_connection, protocol, address.host, address.port)
    if address.trust is None:
        return await dial()
    return await address.trust.connect(address.host, address.port, dial)


async def _connect(address: Address, protocol: Callable[[], asyncio.BaseProtocol]) -> _Dialled:
    """Open a verified connection, and refresh the trusted CAs. Raises Unreachable, Denied."""
    try:
        async with asyncio.timeout(MAX_HANDSHAKE_S):
            transport, connection = await _open_verified(address, protocol)
    except TimeoutError as error:
        raise Unreachable(f"{address.url} accepted no connection within {MAX_HANDSHAKE_S:g} s") from error
    except ssl.SSLCertVerificationError as error:
        raise Denied(
            f"{address.url} is not a member of this cluster (certificate mismatch); {REMEDIES}"
        ) from error
    except ssl.SSLError as error:
        raise Unreachable(f"{address.url} cannot be reached: {tls.failure_reason(error)}") from error
    except OSError as error:
        reason = error.strerror or str(error) or _CLOSED  # A handshake that is cut has no message.
        raise Unreachable(f"{address.url} cannot be reached: {reason}") from error
    if address.trust:
        try:
            await address.trust.refresh(address.host, address.port, transport.get_extra_info("peercert"))
        # Close the connection on any error or cancellation, because the caller never receives it.
        except BaseException:
            transport.abort()
            raise
    return transport, connection
