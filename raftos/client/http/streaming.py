"""A long-lived GET response whose body is read incrementally.

The body may be chunked and compressed. Received data is buffered, still compressed, up to a limit. Above the
limit the socket is paused, so a slow reader applies backpressure instead of using memory. The reader gets
small pieces and chooses the timeout of each read.
"""

from __future__ import annotations

import asyncio
import time
import zlib
from contextlib import suppress
from typing import cast

import httptools

from raftos.client.http.connection import Address, Answer, Broken, Dialer, Silent

MAX_BUFFERED_BYTES = 256 * 1024
"""The socket is paused while more than this is buffered; the last read may overshoot it."""
PIECE_BYTES = 64 * 1024
MAX_ERROR_BYTES = 64 * 1024

_GZIP = zlib.MAX_WBITS | 16


class Stream(asyncio.Protocol):
    """A streaming response on a dedicated connection. Broken and Silent are subclasses of OutcomeUnknown."""

    def __init__(self) -> None:
        self._parser = httptools.HttpResponseParser(self)
        self._transport: asyncio.Transport
        self._url = ""
        self._headers: dict[bytes, bytes] = {}
        self._begun = False
        self._complete = False
        self._broken = ""
        self._buffer = bytearray()
        self._inflate: zlib._Decompress | None = None
        self._paused = False
        self._loop = asyncio.get_running_loop()
        self._waiter: asyncio.Future[bool] | None = None
        """Resolves to whether the reader's wait has timed out."""
        self._lost = asyncio.Event()

    async def begin(self, request: bytes, url: str, timeout_s: float) -> int:
        """Send the request and return the status of the response. Raises Silent, Broken."""
        self._url = url
        self._transport.write(request)
        deadline = time.monotonic() + timeout_s
        while not self._begun:
            await self._wait(deadline - time.monotonic())
        return self._parser.get_status_code()

    async def read(self, idle_timeout_s: float) -> bytes:
        """Return the next piece of the body, or empty bytes at its end. Raises Silent, Broken.

        Cancelling loses nothing.
        """
        while not (piece := self._take()):
            if self._complete:
                return b""
            await self._wait(idle_timeout_s)
        return piece

    async def whole(self, idle_timeout_s: float) -> Answer:
        """Read the body into an ordinary response; used when an error is returned instead of a stream."""
        body = b""
        while len(body) < MAX_ERROR_BYTES and (piece := await self.read(idle_timeout_s)):
            body += piece
        content_type = self._headers.get(b"content-type", b"").decode("latin-1")
        return Answer(self._parser.get_status_code(), body, content_type, None)

    def header(self, name: bytes) -> str | None:
        """Return a response header by its lower-case name, or None."""
        value = self._headers.get(name)
        return None if value is None else value.decode("latin-1")

    def abort(self) -> None:
        """Close the connection immediately; a pending `read` raises Broken."""
        self._transport.abort()

    def abort_threadsafe(self) -> None:
        """Abort the connection from any thread; does nothing if the event loop is closed."""
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self.abort)

    async def close(self) -> None:
        """Abort the connection and wait until its socket is closed."""
        self._transport.abort()
        await self._lost.wait()

    async def _wait(self, idle_timeout_s: float) -> None:
        """Wait for data or a disconnect. Raises Silent on timeout, Broken if the connection is lost."""
        if self._broken:
            raise Broken(f"lost the connection to {self._url}: {self._broken}")
        # `asyncio.timeout` around an Event would cost as much as decoding the event that arrives.
        self._waiter = self._loop.create_future()
        timer = self._loop.call_later(idle_timeout_s, self._wake, True)
        try:
            has_timed_out = await self._waiter
        finally:
            timer.cancel()
        if has_timed_out:
            raise Silent(f"{self._url} sent no data for {idle_timeout_s:.3g} s")

    def _wake(self, has_timed_out: bool = False) -> None:
        """Resume the reader that waits for data."""
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(has_timed_out)

    def _take(self) -> bytes:
        """Remove and return up to PIECE_BYTES of buffered data, decompressed; empty if there is none."""
        if self._inflate is None:
            piece = bytes(self._buffer[:PIECE_BYTES])
            del self._buffer[:PIECE_BYTES]
        else:
            piece = self._decompress(self._inflate)
        if self._paused and len(self._buffer) <= MAX_BUFFERED_BYTES // 2 and not self._transport.is_closing():
            self._paused = False
            self._transport.resume_reading()
        return piece

    def _decompress(self, inflate: zlib._Decompress) -> bytes:
        try:
            piece = inflate.decompress(self._buffer, PIECE_BYTES)
        except zlib.error as error:
            self._fail(f"invalid compressed data ({error})")
            return b""
        self._buffer[:] = inflate.unconsumed_tail
        return piece

    def _fail(self, reason: str) -> None:
        """Abort the connection and record `reason`, unless the response is complete or already failed."""
        if not self._complete:
            self._broken = self._broken or reason
        self._transport.abort()
        self._wake()

    # Callbacks of `asyncio.Protocol`, which the event loop calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Uvloop's transport has the methods of `asyncio.Transport` but is not a subclass.
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError as error:
            self._fail(f"invalid HTTP response ({error})")
        self._wake()

    def connection_lost(self, error: Exception | None) -> None:
        self._fail("the connection was closed")
        self._lost.set()

    # Callbacks of the httptools response parser

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers[name.lower()] = value

    def on_headers_complete(self) -> None:
        self._begun = True
        if self._headers.get(b"content-encoding") == b"gzip":
            self._inflate = zlib.decompressobj(_GZIP)

    def on_body(self, body: bytes) -> None:
        self._buffer += body
        if len(self._buffer) > MAX_BUFFERED_BYTES and not self._paused and not self._transport.is_closing():
            self._paused = True
            self._transport.pause_reading()

    def on_message_complete(self) -> None:
        self._complete = True


async def open_stream(
    dialling: Dialer, address: Address, request: bytes, timeout_s: float
) -> tuple[int, Stream]:
    """Connect, send the request, and return the status and stream. Raises Unreachable, Silent, Broken."""
    stream = await dialling.connect(address, timeout_s, Stream)
    try:
        return await stream.begin(request, address.url, timeout_s), stream
    # Close the stream on any error or cancellation, because the caller never receives it.
    except BaseException:
        stream.abort()
        raise
