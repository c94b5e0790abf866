"""Moves chunks between pooled buffers and clients, so that a slow client delays only itself.

A slow connection only sees a private piece of PIECE_BYTES, never a pooled buffer. If a client needs more than
HOLD_S for a chunk, the chunk moves to an unnamed spool file and the buffer returns to its pool. That client's
next chunk is spooled immediately. If the disk has no space for a spool file, the transfer keeps its one
buffer.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from typing import Protocol

from raftos.chunks.content import CHUNK_BYTES
from raftos.common.body_reader import Inflow
from raftos.errors import NotReady
from raftos.files.pools import Loan, abandon
from raftos.files.store import Spool, Store

PIECE_BYTES = 256 * 1024
HOLD_S = 0.25

Fill = Callable[[memoryview], Awaitable[int]]
"""Reads a body until the buffer is full or the body ends; returns the number of bytes."""


class Sink(Protocol):
    """The destination of a download."""

    def write(self, block: bytes) -> None:
        """Queue bytes for the reader."""

    async def drained(self) -> None:
        """Wait until the reader has taken them. Safe to cancel and call again."""


class Sender:
    """Sends the chunks of one response. `on_slow` is called before a long wait for the client."""

    def __init__(self, store: Store, sink: Sink, on_slow: Callable[[], None] = lambda: None) -> None:
        self._store = store
        self._sink = sink
        self._on_slow = on_slow
        self.is_slow = False

    async def send(self, loan: Loan) -> None:
        """Send a loan's content, closing it as early as possible. Raises ConnectionResetError, NotReady."""
        began = time.monotonic()
        try:
            async with asyncio.timeout(0 if self.is_slow else HOLD_S):
                await self._send_from_memory(loan)
        except TimeoutError:
            self._on_slow()
            await self._send_slowly(loan)
        self.is_slow = time.monotonic() - began > HOLD_S

    async def _send_from_memory(self, loan: Loan) -> None:
        """Write a loan's content to the sink in pieces, and close the loan after the last."""
        while loan.content:
            self._sink.write(bytes(loan.content[:PIECE_BYTES]))
            loan.content = loan.content[PIECE_BYTES:]
            if not loan.content:
                loan.close()
            await self._sink.drained()

    async def _send_slowly(self, loan: Loan) -> None:
        """Send the rest of a loan's content from a spool file, or from memory if the disk is full."""
        with ExitStack() as stack:
            spool = await _spill(self._store, stack, loan, loan.content) if loan.content else None
            await self._sink.drained()
            if spool is None:
                await self._send_from_memory(loan)
                return
            for at in range(0, spool.size_bytes, PIECE_BYTES):
                self._sink.write(await spool.read(at, PIECE_BYTES))
                await self._sink.drained()


class Receiver:
    """Receives the chunks of one request body.

    `inflow` is the connection that `fill` reads unchanged. With it, a fast body needs no copying.
    """

    def __init__(self, store: Store, fill: Fill, inflow: Inflow | None = None) -> None:
        self._inflow = inflow
        self._store = store
        self._fill = fill
        self._piece = memoryview(bytearray(PIECE_BYTES))
        self._is_slow = False

    async def receive(self, loan: Loan) -> int:
        """Read the next chunk into the loan's buffer; returns its size, under CHUNK_BYTES for the last one.

        Raises NotReady, and the errors of `fill`.
        """
        size_bytes = 0
        got = PIECE_BYTES
        waited_s = 0.0
        hold_s = 0.0 if self._is_slow else HOLD_S
        spool: Spool | None = None
        with ExitStack() as stack:
            while got == PIECE_BYTES and size_bytes < CHUNK_BYTES:
                began = time.monotonic()
                if self._inflow is not None and size_bytes == PIECE_BYTES and loan.buffer:
                    size_bytes += await self._inflow.fill_within(loan.buffer[size_bytes:], hold_s - waited_s)
                    waited_s += time.monotonic() - began
                    began = time.monotonic()
                    if not self._inflow.left_bytes:
                        break
                filling = asyncio.ensure_future(self._fill(self._piece[: CHUNK_BYTES - size_bytes]))
                try:
                    if loan.buffer:
                        await asyncio.wait([filling], timeout=max(0.0, hold_s - waited_s))
                        if not filling.done():
                            spool = await _spill(self._store, stack, loan, loan.buffer[:size_bytes])
                    got = await filling
                except BaseException:
                    abandon(filling)
                    raise
                finally:
                    del filling  # Its error refers to this frame; the cycle would keep the piece alive.
                waited_s += time.monotonic() - began
                if spool is not None:
                    await spool.append(self._piece[:got])
                elif got:
                    (await loan.take())[size_bytes : size_bytes + got] = self._piece[:got]
                size_bytes += got
            if spool is not None:
                await spool.read_into(await loan.take())
        self._is_slow = waited_s > HOLD_S
        return size_bytes


async def _spill(store: Store, stack: ExitStack, loan: Loan, content: memoryview) -> Spool | None:
    """Move content to a spool file and close the loan. If the disk refuses, the loan stays open."""
    with suppress(NotReady):
        spool = stack.enter_context(store.spool())
        await spool.append(content)
        loan.close()
        return spool
    return None
