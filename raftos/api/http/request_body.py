"""A streamed request body with backpressure.

The request is delivered as soon as its head is there, so it is judged before anything of the body is read: a
client that waits for `100 Continue` sends nothing in vain. A body of known length goes straight into the
handler's memory; a chunked one comes through the parser.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftos.common.body_reader import PATIENCE_S, Inflow

MOST_HELD_BYTES = 256 * 1024
"""With more than this unread, a chunked body is read no further."""


class Intake:
    """A body as its handler sees it. `proceed` tells the client to send it, and is called once if at all."""

    def __init__(self, size_bytes: int | None, proceed: Callable[[], None] | None) -> None:
        self.size_bytes = size_bytes
        """None if the client does not say."""
        self._proceed = proceed
        self.inflow: Inflow | None = None
        """The rest of a body of known length, unless all of it came with the head."""
        self._held: list[memoryview] = []
        self._held_bytes = 0
        self._complete = False
        self._change = asyncio.Event()
        self.resume: Callable[[], None] = lambda: None
        """Has the connection read on."""

    async def fill(self, buffer: memoryview) -> int:
        """Read until the buffer is full or the body ends; the number of bytes.

        Raises ConnectionResetError if the client leaves, or sends nothing for long.
        """
        proceed, self._proceed = self._proceed, None
        if proceed is not None:
            proceed()
        if self.inflow is not None:
            return await self.inflow.fill(buffer)
        filled = 0
        while filled < len(buffer) and (self._held or not self._complete):
            if not self._held:
                await self._more()
                continue
            piece = self._held.pop(0)
            taken = min(len(piece), len(buffer) - filled)
            buffer[filled : filled + taken] = piece[:taken]
            if taken < len(piece):
                self._held.insert(0, piece[taken:])
            filled += taken
            self._held_bytes -= taken
        return filled

    async def _more(self) -> None:
        self._change.clear()
        self.resume()
        try:
            async with asyncio.timeout(PATIENCE_S):
                await self._change.wait()
        except TimeoutError as error:
            raise ConnectionResetError(f"no data received for {PATIENCE_S:g} s") from error

    @property
    def is_read(self) -> bool:
        """Whether nothing of the body is still to come."""
        return self.inflow.left_bytes == 0 if self.inflow is not None else self._complete

    # The connection calls these.

    def hold(self, piece: bytes) -> bool:
        """Take some of the body from the parser; whether there is enough for now."""
        self._held.append(memoryview(piece))
        self._held_bytes += len(piece)
        self._change.set()
        return self._held_bytes > MOST_HELD_BYTES

    def complete(self) -> None:
        self._complete = True
        self._change.set()

    def take_over(self, transport: asyncio.Transport, owner: asyncio.Protocol) -> None:
        """Read the rest of a body of known length without the parser."""
        assert self.size_bytes is not None
        self.inflow = Inflow(transport, owner, b"".join(self._held), self.size_bytes)
        self._held = []
