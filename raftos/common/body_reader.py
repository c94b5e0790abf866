"""Reads an HTTP body directly into the caller's buffer, with backpressure.

Collecting and joining pieces costs two seconds of CPU time per gigabyte; this takes a tenth of that. The API
uses it for large requests, and the client for large responses.
"""

from __future__ import annotations

import asyncio

OVERFLOW_BYTES = 64 * 1024
IDLE_TIMEOUT_S = 30.0
"""The idle timeout in seconds: the longest wait for more data. The total time is not limited."""


class Inflow(asyncio.BufferedProtocol):
    """Reads the rest of a body of known length, taking over the connection while it does.

    `first` is the data that arrived with the headers. `owner` is the connection's usual protocol, which still
    receives all callbacks except data.
    """

    def __init__(
        self, transport: asyncio.Transport, owner: asyncio.Protocol, first: bytes, size_bytes: int
    ) -> None:
        self._transport: asyncio.Transport | None = transport
        self._owner = owner
        self._first = memoryview(first)
        self.left_bytes = size_bytes
        """The bytes of the body that the caller has not read yet."""
        self._target = memoryview(b"")
        self._at = 0
        self._overflow: memoryview | None = None
        self._full: asyncio.Future[None] | None = None

    async def fill(self, buffer: memoryview, idle_timeout_s: float = IDLE_TIMEOUT_S) -> int:
        """Read until the buffer is full or the body ends, and return the byte count.

        Raises ConnectionResetError if the peer disconnects or sends nothing for `idle_timeout_s`.
        """
        count = min(len(buffer), self.left_bytes)
        got = min(len(self._first), count)
        buffer[:got] = self._first[:got]
        self._first = self._first[got:]
        if got < count:
            await self._read(buffer[:count], got, idle_timeout_s)
        self.left_bytes -= count
        return count

    async def fill_within(self, buffer: memoryview, limit_s: float) -> int:
        """Read the body into `buffer` for at most `limit_s` seconds; return the byte count, possibly 0."""
        try:
            async with asyncio.timeout(limit_s):
                return await self.fill(buffer)
        except TimeoutError:
            # Stop writing into the unfilled part of the buffer, because the caller may hand the buffer to
            # other code.
            self._target = self._target[: self._at]
            self.left_bytes -= self._at
            return self._at

    async def fill_partly(self, buffer: memoryview) -> int:
        """Read the body into `buffer` and return the byte count, which is short if the peer disconnects.

        Raises ConnectionResetError only if nothing was read, as in the call after a disconnect.
        """
        try:
            return await self.fill(buffer)
        except ConnectionResetError:
            if not self._at:
                raise
            self.left_bytes -= self._at
            return self._at

    async def _read(self, target: memoryview, at: int, idle_timeout_s: float) -> None:
        self._target = target
        self._at = at
        transport = self._transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the connection was closed in the middle of a message")
        self._full = asyncio.get_running_loop().create_future()
        transport.set_protocol(self)
        transport.resume_reading()
        try:
            seen = -1
            while not self._full.done():
                if seen == self._at:
                    transport.abort()
                    raise ConnectionResetError(f"no data received for {idle_timeout_s:g} s")
                seen = self._at
                await asyncio.wait([self._full], timeout=idle_timeout_s)
            self._full.result()
        finally:
            if self._full.done():
                # Mark the exception as retrieved, so that asyncio logs no warning if the reader was
                # cancelled.
                self._full.exception()
            self._full = None
            # Stop reading from the socket however this method exits, even by task cancellation, because there
            # is no buffer to receive into until the next read.
            if not transport.is_closing():
                transport.pause_reading()

    # Callbacks of `asyncio.BufferedProtocol`, which the event loop calls

    def get_buffer(self, _sizehint: int) -> memoryview:
        if self._at < len(self._target):
            self._overflow = None
            return self._target[self._at :]
        # The caller's buffer is full, but Windows' proactor loop delivers data even after `pause_reading`, so
        # receive that data into a spare buffer.
        self._overflow = memoryview(bytearray(OVERFLOW_BYTES))
        return self._overflow

    def buffer_updated(self, nbytes: int) -> None:
        if self._overflow is not None:
            self._first = memoryview(bytes(self._first) + self._overflow[:nbytes])
            return
        self._at += nbytes
        if self._at == len(self._target) and self._transport is not None:
            self._transport.pause_reading()
            if self._full is not None and not self._full.done():
                self._full.set_result(None)

    def eof_received(self) -> bool:
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        if self._full is not None and not self._full.done():
            self._full.set_exception(ConnectionResetError("the peer disconnected in the middle of a message"))
        self._owner.connection_lost(exc)
        # Drop these references to break a cycle: uvloop's TLS layer still refers to this protocol, which
        # would keep its buffers in memory.
        self._transport = None
        self._owner = asyncio.Protocol()

    def pause_writing(self) -> None:
        self._owner.pause_writing()

    def resume_writing(self) -> None:
        self._owner.resume_writing()
