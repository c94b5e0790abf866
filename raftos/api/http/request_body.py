"""A streamed request body with backpressure.

The request is delivered as soon as its headers arrive, so it is validated before the body is read, and a
client that waits for `100 Continue` never uploads a rejected body. A body of known length is read directly
into the handler's buffer; a chunked body passes through the parser.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftos.common.body_reader import IDLE_TIMEOUT_S, Inflow

MAX_BUFFERED_BYTES = 256 * 1024
"""Reading of a chunked body pauses while more than this is buffered."""


class BodyStream:
    """A request body that its handler reads incrementally. `proceed` sends `100 Continue`, at most once."""

    def __init__(self, size_bytes: int | None, proceed: Callable[[], None] | None) -> None:
        self.size_bytes = size_bytes
        """The Content-Length, or None for a chunked body."""
        self._proceed = proceed
        self.inflow: Inflow | None = None
        """Reads the remaining bytes of a fixed-length body from the socket.

        None if the whole body arrived with the headers.
        """
        self._held: list[memoryview] = []
        self._held_bytes = 0
        self._complete = False
        self._change = asyncio.Event()
        self.resume: Callable[[], None] = lambda: None
        """Resumes reading from the connection."""

    async def fill(self, buffer: memoryview) -> int:
        """Read until the buffer is full or the body ends, and return the number of bytes read.

        Raises ConnectionResetError if the client disconnects or times out.
        """
        proceed, self._proceed = self._proceed, None
        if proceed is not None:
            proceed()
        if self.inflow is not None:
            return await self.inflow.fill(buffer)
        filled = 0
        while filled < len(buffer) and (self._held or not self._complete):
            if not self._held:
                await self._wait_for_data()
                continue
            piece = self._held.pop(0)
            taken = min(len(piece), len(buffer) - filled)
            buffer[filled : filled + taken] = piece[:taken]
            if taken < len(piece):
                self._held.insert(0, piece[taken:])
            filled += taken
            self._held_bytes -= taken
        return filled

    async def _wait_for_data(self) -> None:
        self._change.clear()
        self.resume()
        try:
            async with asyncio.timeout(IDLE_TIMEOUT_S):
                await self._change.wait()
        except TimeoutError as error:
            raise ConnectionResetError(f"no data received for {IDLE_TIMEOUT_S:g} s") from error

    @property
    def is_read(self) -> bool:
        """Whether the whole body has been received."""
        return self.inflow.left_bytes == 0 if self.inflow is not None else self._complete

    # Methods that `Connection` calls to feed in the request body.

    def hold(self, piece: bytes) -> bool:
        """Buffer a piece of the body from the parser. Return True if reading should pause."""
        self._held.append(memoryview(piece))
        self._held_bytes += len(piece)
        self._change.set()
        return self._held_bytes > MAX_BUFFERED_BYTES

    def complete(self) -> None:
        """Record that the parser has delivered the whole body."""
        self._complete = True
        self._change.set()

    def take_over(self, transport: asyncio.Transport, owner: asyncio.Protocol) -> None:
        """Read the rest of a fixed-length body directly from the transport, bypassing the HTTP parser."""
        assert self.size_bytes is not None
        self.inflow = Inflow(transport, owner, b"".join(self._held), self.size_bytes)
        self._held = []
