"""Reads an HTTP body directly into the caller's buffer, with backpressure.

Large bodies are worth it: gathered in pieces that are joined, a gigabyte costs two seconds of processor time,
and so a tenth of that. The API reads bodies in this way, the client answers.
"""

from __future__ import annotations

import asyncio

OVERFLOW_BYTES = 64 * 1024
PATIENCE_S = 30.0
"""How long nothing may come before the other side counts as gone. There is no limit in all."""


class Inflow(asyncio.BufferedProtocol):
    """The rest of a message of known length, on a connection that is read for it alone.

    `first` came with the head. `owner` is the connection's usual protocol: it hears of everything but data.
    """

    def __init__(
        self, transport: asyncio.Transport, owner: asyncio.Protocol, first: bytes, size_bytes: int
    ) -> None:
        self._transport: asyncio.Transport | None = transport
        self._owner = owner
        self._first = memoryview(first)
        self.left_bytes = size_bytes
        """Nobody has taken so much yet."""
        self._target = memoryview(b"")
        self._at = 0
        self._overflow: memoryview | None = None
        self._full: asyncio.Future[None] | None = None

    async def fill(self, buffer: memoryview, patience_s: float = PATIENCE_S) -> int:
        """Read until the buffer is full or the message ends; the number of bytes.

        Raises ConnectionResetError if the other side leaves, or sends nothing for `patience_s`.
        """
        wanted = min(len(buffer), self.left_bytes)
        got = min(len(self._first), wanted)
        buffer[:got], self._first = self._first[:got], self._first[got:]
        if got < wanted:
            await self._read(buffer[:wanted], got, patience_s)
        self.left_bytes -= wanted
        return wanted

    async def fill_within(self, buffer: memoryview, limit_s: float) -> int:
        """As `fill`, but after `limit_s` return what has arrived, which may be nothing."""
        try:
            async with asyncio.timeout(limit_s):
                return await self.fill(buffer)
        except TimeoutError:
            self._target = self._target[: self._at]  # The caller may pass the buffer on.
            self.left_bytes -= self._at
            return self._at

    async def fill_partly(self, buffer: memoryview) -> int:
        """As `fill`, but return what arrived before a disconnect. The next call raises."""
        try:
            return await self.fill(buffer)
        except ConnectionResetError:
            if not self._at:
                raise
            self.left_bytes -= self._at
            return self._at

    async def _read(self, target: memoryview, at: int, patience_s: float) -> None:
        self._target, self._at = target, at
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
                    raise ConnectionResetError(f"no data received for {patience_s:g} s")
                seen = self._at
                await asyncio.wait([self._full], timeout=patience_s)
            self._full.result()
        finally:
            if self._full.done():
                self._full.exception()  # Whoever was cancelled meanwhile does not ask for it.
            self._full = None
            if not transport.is_closing():  # Also if the reader was cancelled.
                transport.pause_reading()

    # What asyncio calls.

    def get_buffer(self, _sizehint: int) -> memoryview:
        if self._at < len(self._target):
            self._overflow = None
            return self._target[self._at :]
        # Windows' proactor loop delivers all that it has read, even after `pause_reading`.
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
        # uvloop's TLS layer still refers to this object, and a cycle would keep its buffers alive.
        self._transport, self._owner = None, asyncio.Protocol()

    def pause_writing(self) -> None:
        self._owner.pause_writing()

    def resume_writing(self) -> None:
        self._owner.resume_writing()
