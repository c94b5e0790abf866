"""One HTTP/1.1 connection: requests in, answers out, in order.

llhttp (through httptools, as uvicorn does) does the parsing. A connection gathers one request at a
time, whole, within the limits below, and one task serves them in the order they came. What cannot be
parsed or is too large is answered with the usual error shape, and the connection closes after it. The body of
a PUT is not gathered: its handler reads it (`request_body.py`).

This takes under a third of the processor time of aiohttp's server: docs/decisions/http.md has the figures.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import NamedTuple, Protocol, cast

import httptools
import msgspec
import structlog

from raftos.api.http.request_body import Intake
from raftos.api.http.responses import Block, Outlet, Response, StreamAnswer, TookTooLong, error_answer
from raftos.config import remote_host
from raftos.errors import InvalidInput, RaftosError, TooLarge
from raftos.rpc.base import NOBODY, Identity

MAX_BODY_BYTES = 4 * 1024 * 1024
MAX_HEAD_BYTES = 32 * 1024
LINGER_S = 1.0
STALLED_S = 30.0
"""A reader of a stream that takes nothing for this long is gone."""
HEAD_S, BODY_S, IDLE_S = 10.0, 30.0, 75.0
"""For how long a head or a body may be on its way, and a connection may be silent between two requests."""
MAX_QUEUED_REQUESTS = 16
"""Pipelined requests that may wait on one connection before it is read no further."""


class _Unchanged(NamedTuple):
    """A measure of a connection's progress, and since when it has had this value."""

    value: int
    since_s: float


class Request(msgspec.Struct):
    """One whole request. Header names are lower case; `refused` says why it could not be read.

    `who` asks is known once the gate has let it in. `head` is the head as it came, of a POST that came in one
    piece.
    """

    method: str = ""
    path: str = ""
    query: str = ""
    headers: dict[bytes, bytes] = msgspec.field(default_factory=dict)
    body: bytes = b""
    keep_alive: bool = False
    refused: RaftosError | None = None
    who: Identity = NOBODY
    head: bytes = b""
    remote: str = ""
    """The address that it came from."""
    intake: Intake | None = None
    """The body of a PUT."""

    def header(self, name: bytes) -> str | None:
        value = self.headers.get(name)
        return None if value is None else value.decode("latin-1")


class Shortcut(Protocol):
    """A faster way for requests whose head is known."""

    def take(self, connection: Connection, head: bytes, body: bytes) -> bool:
        """Serve a request with `connection.reply`, later; False if it has to go the long way."""


class Connection(asyncio.Protocol):
    """`answer(request)` must not raise. `connections` holds every open connection of the server."""

    def __init__(
        self,
        answer: Callable[[Request], Awaitable[Response]],
        connections: set[Connection],
        shortcut: Shortcut | None = None,
    ) -> None:
        self._answer = answer
        self._connections = connections
        self._shortcut = shortcut
        self._taken = False
        """Whether the shortcut has a request that it has not answered yet."""
        self._held = b""
        """Bytes that came meanwhile."""
        self._parsing = False
        """Whether the parser has some of a request."""
        self._head = b""
        self._rest_bytes = 0
        self._parser = httptools.HttpRequestParser(self)
        self._url = b""
        self._headers: dict[bytes, bytes] = {}
        self._body: list[bytes] = []
        self._body_bytes = 0
        self._silent_bytes = 0
        self._queue: deque[Request] = deque()
        self._at_hand: Request | None = None
        """The request at hand, or the last one, without its body."""
        self._waiter: asyncio.Future[None] | None = None
        self._paused = False
        self._ending = False
        self.remote = ""
        """The address of the other side."""
        self._in_body = False
        self._intake: Intake | None = None
        """The body that the parser is in, if its handler reads it."""
        self._steps = 0
        """Grows with every head and every body that begins or ends: whoever drips bytes makes no steps."""
        self._stood = _Unchanged(-1, 0.0)
        """The steps there were at the last look, and since when. At a new connection nobody has looked."""
        self._unsent: _Unchanged | None = None
        """The buffered bytes of plain responses, and since when. None if there are none, or in a stream."""
        self._writable = asyncio.Event()
        self._writable.set()
        self._transport: asyncio.Transport
        self._task: asyncio.Task[None]

    # The transport calls these.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self.remote = remote_host(transport.get_extra_info("peername") or ("", 0))
        self._connections.add(self)
        self._task = asyncio.get_running_loop().create_task(self._serve())
        self._task.add_done_callback(self._served)

    def connection_lost(self, exc: Exception | None) -> None:
        self._connections.discard(self)
        self._task.cancel()
        # Break the reference cycles: TLS buffers and bodies would stay until the next full collection.
        self._ending, self._at_hand, self._intake = True, None, None
        self._queue.clear()
        self._parser = httptools.HttpRequestParser(None)

    def data_received(self, data: bytes) -> None:
        if self._ending:
            return
        if self._taken:
            self._held += data
            self._transport.pause_reading()
            return
        if self._shortcut is not None and self._is_taken(data, self._shortcut):
            return
        # Heads are counted where they come in: the parser keeps an unfinished one to itself.
        self._silent_bytes += len(data)
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade:
            self._ending = True  # We upgrade to nothing; the request itself was delivered.
        except httptools.HttpParserError:
            self._refuse(InvalidInput("this is not an HTTP/1.1 request"))
        if self._intake is not None and self._intake.size_bytes is not None and not self._ending:
            self._hand_over(self._intake)  # The rest of its body is still to come.
        if self._silent_bytes > MAX_HEAD_BYTES:
            self._refuse(TooLarge(f"the request headers exceed the limit of {MAX_HEAD_BYTES} bytes"))

    def _is_taken(self, data: bytes, shortcut: Shortcut) -> bool:
        """Offer a POST that came in one piece to the shortcut, if nothing is before it."""
        self._head = b""
        if self._parsing or not data.startswith(b"POST "):
            return False
        # The first empty line ends the head for the parser too: it takes no other line ends.
        end = data.find(b"\r\n\r\n") + 4
        self._head, self._rest_bytes = data[:end], len(data) - end
        if self._waiter is not None and self._writable.is_set():
            self._taken = shortcut.take(self, self._head, data[end:])
            self._steps += self._taken
        return self._taken

    def _hand_over(self, intake: Intake) -> None:
        """Leave the rest of a body to its reader; the next request begins with a new parser."""
        self._transport.pause_reading()
        intake.take_over(self._transport, self)
        self._deliver(self._request(intake=intake))
        self._parser = httptools.HttpRequestParser(self)
        self._parsing, self._in_body, self._intake = False, False, None
        self._silent_bytes = 0

    def reply(self, answer: Response) -> None:
        """Answer the request that the shortcut took."""
        self._taken = False
        if self._transport.is_closing():
            return
        self._transport.write(render(answer, last=self._ending, with_body=True))
        self._unsent = _Unchanged(0, 0.0)
        if self._ending:
            self._transport.close()
        elif self._held:
            held, self._held = self._held, b""
            self._transport.resume_reading()
            self.data_received(held)

    def turn_away(self, error: RaftosError) -> None:
        """Answer the first request with this error, whatever it is, and close."""

        async def refuse(request: Request) -> Response:
            request.keep_alive = False
            return error_answer(error)

        self._answer, self._shortcut = refuse, None

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    # The parser calls these.

    def on_message_begin(self) -> None:
        self._parsing = True
        self._steps += 1
        self._url = b""
        self._headers = {}

    def on_url(self, url: bytes) -> None:
        self._url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        name = name.lower()
        if name in self._headers and name == b"host":
            self._refuse(InvalidInput("a request must have exactly one Host header"))
        self._headers[name] = value

    def on_headers_complete(self) -> None:
        self._silent_bytes = 0
        self._in_body = True
        self._steps += 1
        waits = self._headers.get(b"expect", b"").lower() == b"100-continue"
        if self._parser.get_method() == b"PUT":
            self._take_in(self._proceed if waits else None)
        elif int(self._headers.get(b"content-length", 0)) > MAX_BODY_BYTES:
            self._refuse(_BODY_TOO_LARGE)
        elif waits:
            self._proceed()

    def _proceed(self) -> None:
        self._transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")

    def _take_in(self, proceed: Callable[[], None] | None) -> None:
        """Have a handler read the body that begins here."""
        if b"transfer-encoding" not in self._headers:
            self._intake = Intake(int(self._headers.get(b"content-length", 0)), proceed)
            return  # It is delivered with as much of the body as came with the head.
        self._intake = Intake(None, proceed)
        self._intake.resume = self._transport.resume_reading
        if not self._ending:
            self._deliver(self._request(intake=self._intake))

    def on_body(self, body: bytes) -> None:
        self._silent_bytes = 0
        if self._intake is not None:
            if self._intake.hold(body):
                self._transport.pause_reading()
            return
        self._body_bytes += len(body)
        if self._body_bytes > MAX_BODY_BYTES:
            self._refuse(_BODY_TOO_LARGE)
        else:
            self._body.append(body)

    def on_message_complete(self) -> None:
        self._parsing = self._in_body = False
        self._steps += 1
        self._silent_bytes = 0
        intake, self._intake = self._intake, None
        if intake is not None:
            intake.complete()
        if not self._ending and (intake is None or intake.size_bytes is not None):
            self._deliver(self._request(intake=intake))
        self._body, self._body_bytes = [], 0

    def _request(self, intake: Intake | None) -> Request:
        """The request that the parser is in."""
        parser = self._parser
        path, _, query = self._url.partition(b"?")
        return Request(
            parser.get_method().decode(),
            path.decode("latin-1"),
            query.decode("latin-1"),
            self._headers,
            self._body[0] if len(self._body) == 1 else b"".join(self._body),
            parser.should_keep_alive() and parser.get_http_version() == "1.1",
            head=self._head if intake is None and self._body_bytes == self._rest_bytes else b"",
            remote=self.remote,
            intake=intake,
        )

    @property
    def held_bytes(self) -> int:
        """The bytes of bodies that came here and were not served yet."""
        waiting = sum(len(request.body) for request in self._queue)
        return self._body_bytes + waiting + (0 if self._at_hand is None else len(self._at_hand.body))

    @property
    def stands_since_s(self) -> float:
        """When the last of its requests began or ended, as far as anybody looked."""
        return self._stood.since_s

    def look(self, now_s: float) -> None:
        """End the connection if what it waits for takes too long. To be called every second or so."""
        if self._is_unread(now_s):
            self._transport.abort()  # `close` would wait for the client.
            return
        if self._waiter is None or self._taken or self._ending or self._steps != self._stood.value:
            self._stood = _Unchanged(self._steps, now_s)
            return
        stood_s = now_s - self._stood.since_s
        if not self._parsing:
            if stood_s > IDLE_S:
                self._transport.close()
        elif stood_s > (BODY_S if self._in_body else HEAD_S):
            self._refuse(TookTooLong("timed out reading the request"))

    def _is_unread(self, now_s: float) -> bool:
        """Whether the client has read nothing of a buffered response for IDLE_S."""
        if self._unsent is None:
            return False
        size_bytes = self._transport.get_write_buffer_size()
        since_s = self._unsent.since_s if size_bytes == self._unsent.value else now_s
        self._unsent = _Unchanged(size_bytes, since_s) if size_bytes else None
        return size_bytes > 0 and now_s - since_s > IDLE_S

    # Serving.

    def _refuse(self, error: RaftosError) -> None:
        """Answer with this error, after the requests before it, and read nothing more."""
        if not self._ending:
            self._ending = True
            self._deliver(Request(refused=error))

    def _deliver(self, request: Request) -> None:
        queue = self._queue
        queue.append(request)
        if self._waiter is not None:
            self._waiter.set_result(None)
            self._waiter = None
        elif len(queue) > MAX_QUEUED_REQUESTS and not self._paused:
            self._paused = True
            self._transport.pause_reading()

    async def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        goes_on = True
        while goes_on:
            if not self._queue:
                if self._paused:
                    self._paused = False
                    self._transport.resume_reading()
                self._waiter = loop.create_future()
                await self._waiter
            request = self._at_hand = self._queue.popleft()
            answer = error_answer(request.refused) if request.refused else await self._answer(request)
            if self._transport.is_closing():  # The client has gone, and uvloop would raise on a write.
                if isinstance(answer, StreamAnswer):
                    answer.close()
                return
            unread = request.intake is not None and not request.intake.is_read
            goes_on = request.keep_alive and not unread and not (self._ending and not self._queue)
            if isinstance(answer, StreamAnswer) and request.method != "HEAD":
                self._unsent = None
                with closing(answer):
                    if answer.size_bytes is None or not goes_on:
                        await self._stream_last(answer)
                        return
                    await self._stream(answer, answer.size_bytes)
            else:
                self._transport.write(render(answer, last=not goes_on, with_body=request.method != "HEAD"))
                self._unsent = _Unchanged(0, 0.0)
            if not self._writable.is_set():
                await self._writable.wait()
            if request.intake is not None and not self._transport.is_closing():
                self._ending |= unread  # What is still to come of it is read, and forgotten.
                self._transport.set_protocol(self)
                self._transport.resume_reading()
            # Whoever is silent now keeps no memory of ours.
            request.body = b""
            del answer
        if request.refused or unread:
            # Closing on unread bytes would reset the connection and take the answer with it.
            if self._transport.can_write_eof():  # Not within TLS, where closing says the same.
                self._transport.write_eof()
            await asyncio.sleep(LINGER_S)
        self._transport.close()

    def _served(self, task: asyncio.Task[None]) -> None:
        """Whatever went wrong, nobody waits for what will not come, or takes a part for the whole."""
        if task.cancelled():
            with suppress(asyncio.CancelledError):
                task.result()  # Makes the task drop the traceback, which refers to this connection.
            self._transport.abort()
        elif error := task.exception():
            _log.error("a connection ended in a bug", exc_info=error)
            self._transport.abort()

    async def _stream(self, answer: StreamAnswer, size_bytes: int) -> None:
        """Send a body of known length piece by piece; then the connection goes on."""
        transport = self._transport
        transport.write(render_head(answer, f"Content-Length: {size_bytes}\r\n", last=False))
        body = _Body(transport, self._writable)
        # Whoever writes learns when all of it is gone, and uses its memory again. Within TLS that is at once,
        # and with a limit of 0 uvloop would never say so.
        transport.set_write_buffer_limits(high=1 if transport.get_extra_info("sslcontext") else 0, low=0)
        with suppress(ConnectionResetError):
            await answer.run(body)
        if body.written_bytes != size_bytes:
            transport.abort()
            return
        await body.drained()
        transport.set_write_buffer_limits()

    async def _stream_last(self, answer: StreamAnswer) -> None:
        """Send a body piece by piece, the last thing on this connection."""
        self._ending = True
        transport = self._transport
        chunked = answer.size_bytes is None
        framing = "Transfer-Encoding: chunked" if chunked else f"Content-Length: {answer.size_bytes}"
        transport.write(render_head(answer, f"{framing}\r\n", last=True))
        with suppress(ConnectionResetError):  # Then there is nobody to say anything to.
            await answer.run(_Body(transport, self._writable))
        if chunked:
            transport.write(b"0\r\n\r\n")
        transport.close()
        # What is still buffered goes out after closing, but not to a reader that takes nothing.
        asyncio.get_running_loop().call_later(STALLED_S, transport.abort)

    async def finish(self) -> None:
        """End after the request at hand; at once when there is none."""
        self._ending = True
        if self._waiter is not None and not self._taken:
            self._transport.close()
        await asyncio.wait([self._task])

    def abort(self) -> None:
        self._transport.abort()


def chunk(data: bytes) -> bytes:
    """Some of a body of unknown length (RFC 9112, 7.1), as it is sent."""
    return b"%x\r\n%b\r\n" % (len(data), data)


class _Body(Outlet):
    """The body of one stream."""

    def __init__(self, transport: asyncio.Transport, writable: asyncio.Event) -> None:
        self._transport = transport
        self._writable = writable
        self.written_bytes = 0

    def write(self, block: Block) -> None:
        self._transport.write(block)
        self.written_bytes += len(block)

    @property
    def backlog_bytes(self) -> int:
        return self._transport.get_write_buffer_size()

    async def drained(self) -> None:
        try:
            # Not `wait_for`: in Python 3.11 that may swallow the cancellation of a reader that leaves.
            async with asyncio.timeout(STALLED_S):
                await self._writable.wait()
        except TimeoutError as error:
            self._transport.abort()
            raise ConnectionResetError("the client stopped reading the stream") from error


_log = structlog.get_logger(__name__)
_BODY_TOO_LARGE = TooLarge(f"the request body exceeds the limit of {MAX_BODY_BYTES} bytes")
_REASONS = {status.value: status.phrase for status in HTTPStatus}


@lru_cache(maxsize=64)
def _head(status: int, content_type: str, second: int) -> str:
    """What responses of one second have in common."""
    return (
        f"HTTP/1.1 {status} {_REASONS[status]}\r\n"
        f"Date: {formatdate(second, usegmt=True)}\r\n"
        f"Content-Type: {content_type}\r\n"
        "X-Content-Type-Options: nosniff\r\n"
    )


def render(answer: Response, *, last: bool, with_body: bool) -> bytes:
    """The bytes of a response (RFC 9112)."""
    size_bytes = answer.size_bytes if isinstance(answer, StreamAnswer) else len(answer.body)
    head = render_head(answer, f"Content-Length: {size_bytes}\r\n", last=last)
    return head + answer.body if with_body else head


def render_head(answer: Response, framing: str, *, last: bool) -> bytes:
    """The status line and the headers; `framing` says where the body ends."""
    common = _head(answer.status, answer.content_type, int(time.time()))
    close = "Connection: close\r\n" if last else ""
    if answer.status == HTTPStatus.NO_CONTENT:
        framing = ""  # There is no body, not even an empty one (RFC 9110, 8.6).
    no_store = answer.no_store and "cache-control: " not in answer.headers
    caching = "Cache-Control: no-store\r\n" if no_store else ""
    return f"{common}{caching}{close}{answer.headers}{framing}\r\n".encode("latin-1")
