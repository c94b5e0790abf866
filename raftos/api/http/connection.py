"""One HTTP/1.1 connection: parses requests and sends their responses in order.

llhttp (through httptools, as in uvicorn) does the parsing. Each request is buffered in full, within the
limits below, and one task serves the requests in arrival order. A malformed or oversized request gets the
usual JSON error, and then the connection closes. The body of a PUT or of an S3 form is not buffered: its
handler streams it (`request_body.py`). "Head" means the request line and headers.

This uses under a third of the CPU time of aiohttp's server; see docs/decisions/requests.md.
"""

from __future__ import annotations

import asyncio
import re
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

from raftos.api.http.buffered_body import RECEIVE_S, SMALL_BYTES, BufferedBody
from raftos.api.http.request_body import BodyStream
from raftos.api.http.responses import Block, Outlet, RequestTimeout, Response, StreamResponse, error_response
from raftos.common.fair_queue import FairQueue
from raftos.config import remote_host
from raftos.errors import InvalidInput, RaftosError, TooLarge
from raftos.rpc import inodes
from raftos.rpc.base import UNAUTHENTICATED, Identity

MAX_BODY_BYTES = 4 * 1024 * 1024
MAX_HEAD_BYTES = 32 * 1024
LINGER_S = 1.0
STALLED_S = 30.0
"""A client that reads nothing from a streamed response for this long is disconnected."""

# Timeouts for receiving a request's headers, for receiving its body, and between two requests.
HEAD_S = 10.0
BODY_S = 30.0
IDLE_S = 75.0

MIN_DISMISSED_AGE_S = 0.5
"""A member that is cut off closes no younger connection, which paces the reconnections in an outage."""

_CAN_LEAVE = b"\r\nRaftos-Leave:"

MAX_QUEUED_REQUESTS = 16
"""Maximum pipelined requests queued on one connection; beyond it, reading pauses."""
_INODE_WRITE_URL = inodes.WRITE.route.encode()
NODE_ROUTES = ("/v1/agents/sync", "/v1/agents/return", "/v1/stores/")
"""Prefixes of the requests between nodes, which never queue: leases and admitted uploads depend on them."""


class _Progress(NamedTuple):
    """A progress counter of a connection, and the time at which it last changed."""

    value: int
    since_s: float


class Request(msgspec.Struct):
    """A parsed request, with lower-case header names. `refused` is the error if it could not be parsed.

    `who` is the client's identity, set by authentication. `head` holds the raw request line and headers of a
    POST that arrived in a single read, for the fast path.
    """

    method: str = ""
    path: str = ""
    query: str = ""
    headers: dict[bytes, bytes] = msgspec.field(default_factory=dict)
    body: bytes = b""
    keep_alive: bool = False
    refused: RaftosError | None = None
    who: Identity = UNAUTHENTICATED
    head: bytes = b""
    remote: str = ""
    """The client's address."""
    intake: BodyStream | None = None
    """The streamed body of a PUT or of an S3 form."""
    buffered: BufferedBody | None = None
    """A large body, with its memory reservation."""
    rejection: RaftosError | None = None
    """Why the body was discarded. The application reports it in its own protocol."""
    queued_s: float = 0.0
    """How much of its timeout the request has spent in queues."""

    def header(self, name: bytes) -> str | None:
        value = self.headers.get(name)
        return None if value is None else value.decode("latin-1")

    @property
    def declares_body(self) -> bool:
        """Whether the headers frame a body, even an empty one. Otherwise HTTP reads none."""
        return b"content-length" in self.headers or b"transfer-encoding" in self.headers


class Shortcut(Protocol):
    """A fast path for requests whose headers have been seen before."""

    def take(self, connection: Connection, head: bytes, body: bytes) -> bool:
        """Accept a request, to answer later with `connection.reply`. Return False to use the normal path."""


class Connection(asyncio.Protocol):
    """The asyncio protocol of one client connection.

    `answer(request)` serves a request and must not raise. `connections` is the server's set of open
    connections.
    """

    def __init__(
        self,
        answer: Callable[[Request], Awaitable[Response]],
        connections: set[Connection],
        shortcut: Shortcut | None = None,
    ) -> None:
        self._answer = answer
        self._connections = connections
        self._shortcut = shortcut
        self.bodies: FairQueue | None = None
        """The memory budget for large bodies."""
        self.is_cut_off: Callable[[], bool] | None = None
        """Returns whether the member wants its clients to leave."""
        self._opened_s = time.monotonic()
        self._on_fast_path = False
        """Whether a request with cached headers (`fast_path.py`) is waiting for its response."""
        self._deferred_input = b""
        """Input whose parsing is deferred until the request on the fast path has its response."""
        self._parsing = False
        """Whether the parser is in the middle of a request."""
        self._head = b""
        self._rest_bytes = 0
        self._parser = httptools.HttpRequestParser(self)
        self._url = b""
        self._headers: dict[bytes, bytes] = {}
        self._body = BufferedBody()
        self._header_bytes = 0
        self._queue: deque[Request] = deque()
        self._current: Request | None = None
        """The request being served; while idle, the previous request without its body."""
        self._waiter: asyncio.Future[None] | None = None
        self._paused = False
        self._ending = False
        self.remote = ""
        """The client's address."""
        self._in_body = False
        self._intake: BodyStream | None = None
        """The request body being parsed, if its handler streams it."""
        self._steps = 0
        """Progress counter for timeouts: advances when headers or a body start or end, not with each byte."""
        self._last_progress = _Progress(-1, 0.0)
        """The progress counter at the last timeout check, and when it changed; -1 before the first check."""
        self._unsent: _Progress | None = None
        """The size of the unsent response data, and when that size last changed.

        None if nothing is buffered, or while a response is streamed.
        """
        self._writable = asyncio.Event()
        self._writable.set()
        self._transport: asyncio.Transport
        self._task: asyncio.Task[None]

    # asyncio transport callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self.remote = remote_host(transport.get_extra_info("peername") or ("", 0))
        self._connections.add(self)
        self._task = asyncio.get_running_loop().create_task(self._serve())
        self._task.add_done_callback(self._on_serve_done)

    def connection_lost(self, exc: Exception | None) -> None:
        self._connections.discard(self)
        self._task.cancel()
        self._body.release()
        for request in (*self._queue, self._current):
            if request is not None and request.buffered is not None:
                request.buffered.release()
        # Break reference cycles, or TLS buffers and bodies stay in memory until a full garbage collection.
        self._ending = True
        self._current = None
        self._intake = None
        self._queue.clear()
        self._parser = httptools.HttpRequestParser(None)

    def data_received(self, data: bytes) -> None:
        if self._ending:
            return
        if self._on_fast_path:
            self._deferred_input += data
            self._transport.pause_reading()
            return
        if self._shortcut is not None and self._try_fast_path(data, self._shortcut):
            return
        # Enforce the header size limit on raw input, because the parser buffers incomplete headers
        # internally.
        self._header_bytes += len(data)
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade:
            self._ending = True  # Protocol upgrades are unsupported: respond, then close.
        except httptools.HttpParserError:
            self._reject(InvalidInput("this is not an HTTP/1.1 request"))
        if self._intake is not None and self._intake.size_bytes is not None and not self._ending:
            self._stream_rest_of_body(self._intake)  # The rest of the body has not arrived yet.
        if self.bodies is not None and self._needs_reservation() and not self._ending:
            size_bytes = int(self._headers.get(b"content-length", MAX_BODY_BYTES))
            self._body.reserve(self.bodies, self.remote, self._headers, size_bytes, self._resume_body)
            if self._body.is_waiting:
                self._transport.pause_reading()
        if self._header_bytes > MAX_HEAD_BYTES:
            self._reject(TooLarge(f"the request headers exceed the limit of {MAX_HEAD_BYTES} bytes"))

    def _needs_reservation(self) -> bool:
        """Whether the body is large enough to need memory from the budget. Those between nodes never do."""
        return self._body.size_bytes > SMALL_BYTES and not self._url.decode("latin-1").startswith(NODE_ROUTES)

    def _resume_body(self) -> None:
        """Continue reading a body once its memory reservation is decided."""
        self._steps += 1
        if not self._paused and not self._transport.is_closing():
            self._transport.resume_reading()

    def _try_fast_path(self, data: bytes, shortcut: Shortcut) -> bool:
        """Offer a POST that arrived in one read to the fast path, unless an earlier request is pending."""
        self._head = b""
        if self._parsing or len(data) > SMALL_BYTES or not data.startswith(b"POST "):
            return False
        # Find the end of the headers. The HTTP parser accepts only CRLF, so it would find the same end.
        end = data.find(b"\r\n\r\n") + 4
        self._head = data[:end]
        self._rest_bytes = len(data) - end
        if self._waiter is not None and self._writable.is_set():
            self._on_fast_path = shortcut.take(self, self._head, data[end:])
            self._steps += self._on_fast_path
        return self._on_fast_path

    def _stream_rest_of_body(self, intake: BodyStream) -> None:
        """Let `intake` read the rest of the body directly, and reset the parser for the next request."""
        self._transport.pause_reading()
        intake.take_over(self._transport, self)
        self._deliver(self._request(intake=intake))
        self._parser = httptools.HttpRequestParser(self)
        self._parsing = False
        self._in_body = False
        self._intake = None
        self._header_bytes = 0

    def reply(self, response: Response) -> None:
        """Send the response to the request that the fast path accepted."""
        self._on_fast_path = False
        if self._transport.is_closing():
            return
        self._dismiss_after(response, client_can_leave=_CAN_LEAVE in self._head)
        self._transport.write(render(response, last=self._ending, with_body=True))
        self._unsent = _Progress(0, 0.0)
        if self._ending:
            self._transport.close()
        elif self._deferred_input:
            held, self._deferred_input = self._deferred_input, b""
            self._transport.resume_reading()
            self.data_received(held)

    def _dismiss_after(self, response: Response, *, client_can_leave: bool) -> None:
        """If the client should dial another member, tell it so, or else make this response the last one."""
        if not (response.is_unavailable and self.should_dismiss()):
            return
        has_next_request = self._queue or self._parsing or self._deferred_input
        if client_can_leave and "Raftos-Quorum: lost" in response.headers:
            response.headers += "Raftos-Leave: yes\r\n"  # It may get no other connection for stale reads.
        elif not has_next_request:
            self._ending = True

    def should_dismiss(self) -> bool:
        """Whether to close this connection after a response that says that the member is unavailable."""
        is_young = time.monotonic() < self._opened_s + MIN_DISMISSED_AGE_S
        return self.is_cut_off is not None and not is_young and self.is_cut_off()

    def reject_and_close(self, error: RaftosError) -> None:
        """Respond to the first request with `error`, whatever it asks for, and close the connection."""

        async def refuse(request: Request) -> Response:
            request.keep_alive = False
            return error_response(error)

        self._answer = refuse
        self._shortcut = None

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    # httptools parser callbacks.

    def on_message_begin(self) -> None:
        self._parsing = True
        self._steps += 1
        self._url = b""
        self._headers = {}

    def on_url(self, url: bytes) -> None:
        self._url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        name = name.lower()
        if name in self._headers:
            if name == b"host":
                self._reject(InvalidInput("a request must have exactly one Host header"))
            # Repeated lines form one list (RFC 9110, 5.3), which is also what S3 clients sign.
            value = self._headers[name].rstrip() + (b"; " if name == b"cookie" else b",") + value
        self._headers[name] = value

    def on_headers_complete(self) -> None:
        self._header_bytes = 0
        self._in_body = True
        self._steps += 1
        expects_continue = self._headers.get(b"expect", b"").lower() == b"100-continue"
        method = self._parser.get_method()
        if method == b"PUT" or (
            method == b"POST" and _BUCKET_URL.fullmatch(self._url) and is_form(self._headers)
        ):
            self._start_body_stream(self._send_continue if expects_continue else None)
        elif int(self._headers.get(b"content-length", 0)) > self._max_body_bytes():
            self._reject(_BODY_TOO_LARGE)
        elif expects_continue:
            self._send_continue()

    def _max_body_bytes(self) -> int:
        return inodes.MAX_WRITE_BYTES if self._url == _INODE_WRITE_URL else MAX_BODY_BYTES

    def _send_continue(self) -> None:
        self._transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")

    def _start_body_stream(self, proceed: Callable[[], None] | None) -> None:
        """Set up streaming of the request body to its handler."""
        if b"transfer-encoding" not in self._headers:
            self._intake = BodyStream(int(self._headers.get(b"content-length", 0)), proceed)
            return  # `data_received` queues the request once the current input is parsed.
        self._intake = BodyStream(None, proceed)
        self._intake.resume = self._transport.resume_reading
        if not self._ending:
            self._deliver(self._request(intake=self._intake))

    def on_body(self, body: bytes) -> None:
        self._header_bytes = 0
        if self._intake is not None:
            if self._intake.hold(body):
                self._transport.pause_reading()
            return
        if self._body.size_bytes + len(body) > self._max_body_bytes():
            self._reject(_BODY_TOO_LARGE)
        else:
            self._body.append(body)

    def on_message_complete(self) -> None:
        self._parsing = self._in_body = False
        self._steps += 1
        self._header_bytes = 0
        intake, self._intake = self._intake, None
        if intake is not None:
            intake.complete()
        if not self._ending and (intake is None or intake.size_bytes is not None):
            self._deliver(self._request(intake=intake))
        else:
            self._body.release()
        self._body = BufferedBody()

    def _request(self, intake: BodyStream | None) -> Request:
        """Build a `Request` from the parser's current state."""
        parser = self._parser
        body = self._body
        path, _, query = self._url.partition(b"?")
        return Request(
            method=parser.get_method().decode(),
            path=path.decode("latin-1"),
            query=query.decode("latin-1"),
            headers=self._headers,
            body=body.take(),
            keep_alive=parser.should_keep_alive() and parser.get_http_version() == "1.1",
            head=self._head if intake is None and body.size_bytes == self._rest_bytes else b"",
            remote=self.remote,
            intake=intake,
            buffered=body if self._needs_reservation() else None,
        )

    @property
    def held_bytes(self) -> int:
        """Total size of the request bodies buffered on this connection and not yet served."""
        waiting = sum(len(request.body) for request in self._queue)
        return (
            sum(map(len, self._body.pieces))
            + waiting
            + (0 if self._current is None else len(self._current.body))
        )

    @property
    def last_progress_s(self) -> float:
        """The monotonic time of the connection's last progress, as of the last timeout check."""
        return self._last_progress.since_s

    def check_timeouts(self, now_s: float) -> None:
        """Close the connection if it has exceeded a timeout. Call this about once a second."""
        if self._has_write_timed_out(now_s):
            self._transport.abort()  # Unlike `close`, this does not wait for the client to read.
            return
        if (
            self._waiter is None
            or self._on_fast_path
            or self._ending
            or self._body.is_waiting
            or self._steps != self._last_progress.value
        ):
            self._last_progress = _Progress(self._steps, now_s)
            return
        stalled_s = now_s - self._last_progress.since_s
        if not self._parsing:
            if stalled_s > IDLE_S:
                self._transport.close()
        elif stalled_s > (BODY_S if self._in_body else HEAD_S):
            self._reject(RequestTimeout("timed out reading the request"))

    def _has_write_timed_out(self, now_s: float) -> bool:
        """Whether the client has read nothing of a buffered response for IDLE_S."""
        if self._unsent is None:
            return False
        size_bytes = self._transport.get_write_buffer_size()
        since_s = self._unsent.since_s if size_bytes == self._unsent.value else now_s
        self._unsent = _Progress(size_bytes, since_s) if size_bytes else None
        return size_bytes > 0 and now_s - since_s > IDLE_S

    # Queueing requests and sending their responses.

    def _reject(self, error: RaftosError) -> None:
        """Queue an error response behind the earlier requests, and ignore all further input."""
        if not self._ending:
            self._ending = True
            self._deliver(Request(refused=error))

    def _deliver(self, request: Request) -> None:
        """Queue a parsed request for the serving task, and pause reading if too many are queued."""
        queue = self._queue
        queue.append(request)
        if self._waiter is not None:
            self._waiter.set_result(None)
            self._waiter = None
        elif len(queue) > MAX_QUEUED_REQUESTS and not self._paused:
            self._paused = True
            self._transport.pause_reading()

    async def _serve(self) -> None:
        """Serve the queued requests in order, until the connection must close."""
        loop = asyncio.get_running_loop()
        keep_open = True
        while keep_open:
            if not self._queue:
                if self._paused:
                    self._paused = False
                    self._transport.resume_reading()
                self._waiter = loop.create_future()
                await self._waiter
            request = self._current = self._queue.popleft()
            answer = self._answer_large if request.buffered else self._answer
            response = error_response(request.refused) if request.refused else await answer(request)
            if self._transport.is_closing():  # The client disconnected, and uvloop would raise on a write.
                if isinstance(response, StreamResponse):
                    response.close()
                return
            unread = request.intake is not None and not request.intake.is_read
            self._dismiss_after(response, client_can_leave=b"raftos-leave" in request.headers)
            keep_open = request.keep_alive and not unread and not (self._ending and not self._queue)
            if isinstance(response, StreamResponse) and request.method != "HEAD":
                self._unsent = None
                with closing(response):
                    if response.size_bytes is None or not keep_open:
                        await self._stream_last(response)
                        return
                    await self._stream(response, response.size_bytes)
            else:
                self._transport.write(
                    render(response, last=not keep_open, with_body=request.method != "HEAD")
                )
                self._unsent = _Progress(0, 0.0)
            if not self._writable.is_set():
                await self._writable.wait()
            if request.intake is not None and not self._transport.is_closing():
                self._ending |= unread  # Discard the rest of an unread body.
                self._transport.set_protocol(self)
                self._transport.resume_reading()
            # Release the request and response bodies, so that an idle connection does not retain them.
            request.body = b""
            del response
        if request.refused or unread:
            # Closing with unread input would reset the connection, and the client could lose the response.
            if self._transport.can_write_eof():  # TLS has no half-close.
                self._transport.write_eof()
            await asyncio.sleep(LINGER_S)
        self._transport.close()

    async def _answer_large(self, request: Request) -> Response:
        """Serve a request with a large body while holding a memory reservation for it."""
        if (body := request.buffered) is None or self.bodies is None:
            return await self._answer(request)
        body.reserve(self.bodies, self.remote, request.headers, body.size_bytes, None)
        assert body.ticket is not None
        try:
            await body.ticket.wait()
        except RaftosError as error:
            request.body = b""
            request.rejection = error
        request.queued_s = body.waited_s
        timer = asyncio.get_running_loop().call_later(
            RECEIVE_S, lambda: None if request.who.role else body.release()
        )
        response = await self._answer(request)
        timer.cancel()
        body.release()
        return response

    def _on_serve_done(self, task: asyncio.Task[None]) -> None:
        """Abort the connection if the task that serves it failed or was cancelled.

        Otherwise the client would hang, or take a partial response for a complete one.
        """
        if task.cancelled():
            with suppress(asyncio.CancelledError):
                task.result()  # Clears the task's traceback, which keeps this connection in memory.
            self._transport.abort()
        elif error := task.exception():
            _log.error("internal error while serving a connection", exc_info=error)
            self._transport.abort()

    async def _stream(self, response: StreamResponse, size_bytes: int) -> None:
        """Stream a body of known length, and leave the connection open."""
        transport = self._transport
        transport.write(render_head(response, f"Content-Length: {size_bytes}\r\n", last=False))
        body = _Body(transport, self._writable)
        # Signal only when the write buffer is empty, so that the producer can reuse its memory. TLS copies
        # the data immediately, and there uvloop would never signal with a limit of 0.
        transport.set_write_buffer_limits(high=1 if transport.get_extra_info("sslcontext") else 0, low=0)
        with suppress(ConnectionResetError):
            await response.run(body)
        if body.written_bytes != size_bytes:
            transport.abort()
            return
        await body.drained()
        transport.set_write_buffer_limits()

    async def _stream_last(self, response: StreamResponse) -> None:
        """Stream a body, and then close the connection."""
        self._ending = True
        transport = self._transport
        chunked = response.size_bytes is None
        framing = "Transfer-Encoding: chunked" if chunked else f"Content-Length: {response.size_bytes}"
        if chunked:  # nginx would hold back events until its buffer is full.
            response.headers += "X-Accel-Buffering: no\r\n"
        transport.write(render_head(response, f"{framing}\r\n", last=True))
        # The client has disconnected, or the body failed. Without its last chunk, it cannot pass as complete.
        with suppress(ConnectionResetError):
            body = _Body(transport, self._writable)
            await response.run(body)
            if chunked:
                body.write(b"0\r\n\r\n")
        transport.close()
        # `close` waits to flush buffered data; abort the connection if the client never reads that data.
        asyncio.get_running_loop().call_later(STALLED_S, transport.abort)

    async def finish(self) -> None:
        """Close the connection after the current request, or immediately if it is idle."""
        self._ending = True
        if self._waiter is not None and not self._on_fast_path:
            self._transport.close()
        await asyncio.wait([self._task])

    def abort(self) -> None:
        self._transport.abort()


def is_form(headers: dict[bytes, bytes]) -> bool:
    return headers.get(b"content-type", b"").lower().startswith(b"multipart/form-data")


def chunk(data: bytes) -> bytes:
    """Frame `data` as one chunk of chunked transfer encoding (RFC 9112, 7.1)."""
    return b"%x\r\n%b\r\n" % (len(data), data)


class _Body(Outlet):
    """Writes the body of one streamed response to the transport."""

    def __init__(self, transport: asyncio.Transport, writable: asyncio.Event) -> None:
        self._transport = transport
        self._writable = writable
        self.written_bytes = 0

    def write(self, block: Block) -> None:
        # uvloop would raise, possibly in the middle of a delivery to many clients.
        if self._transport.is_closing():
            return
        self._transport.write(block)
        self.written_bytes += len(block)

    @property
    def backlog_bytes(self) -> int:
        return self._transport.get_write_buffer_size()

    async def drained(self) -> None:
        await asyncio.sleep(0)  # A stream to a fast reader would otherwise never yield, and starve Raft.
        try:
            # Avoid `wait_for`: in Python 3.11 it can swallow the cancellation when a client disconnects.
            async with asyncio.timeout(STALLED_S):
                await self._writable.wait()
        except TimeoutError as error:
            self._transport.abort()
            raise ConnectionResetError("the client stopped reading the stream") from error


_log = structlog.get_logger(__name__)
_BODY_TOO_LARGE = TooLarge(f"the request body exceeds the limit of {MAX_BODY_BYTES} bytes")
_BUCKET_URL = re.compile(rb"/[^/?]+/?")
_REASONS = {status.value: status.phrase for status in HTTPStatus}


@lru_cache(maxsize=64)
def _head(status: int, content_type: str, second: int) -> str:
    """Return the status line and common headers, cached for one second."""
    return (
        f"HTTP/1.1 {status} {_REASONS[status]}\r\n"
        f"Date: {formatdate(second, usegmt=True)}\r\n"
        f"Content-Type: {content_type}\r\n"
        "X-Content-Type-Options: nosniff\r\n"
    )


def render(response: Response, *, last: bool, with_body: bool) -> bytes:
    """Serialize a response (RFC 9112)."""
    size_bytes = response.size_bytes if isinstance(response, StreamResponse) else len(response.body)
    head = render_head(response, f"Content-Length: {size_bytes}\r\n", last=last)
    return head + response.body if with_body else head


def render_head(response: Response, framing: str, *, last: bool) -> bytes:
    """Serialize the status line and headers. `framing` is the Content-Length or Transfer-Encoding line."""
    common = _head(response.status, response.content_type, int(time.time()))
    close = "Connection: close\r\n" if last else ""
    if response.status == HTTPStatus.NO_CONTENT:
        framing = ""  # A 204 response must not have a Content-Length (RFC 9110, 8.6).
    no_store = response.no_store and "cache-control: " not in response.headers
    caching = "Cache-Control: no-store\r\n" if no_store else ""
    return f"{common}{caching}{close}{response.headers}{framing}\r\n".encode("latin-1")
