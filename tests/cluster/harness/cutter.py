"""A TCP proxy for one member's API that resets connections at random.

Each connection gets a random byte budget and time limit. When either runs out, both directions are reset,
even in the middle of a message. The proxy runs on the event loop of its first use.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

from raftos.dev.cluster import Member

PIECE_BYTES = 512
MAX_BYTES = 8_000
MAX_LIFETIME_S = 0.4
HANDSHAKE = 4
"""The factor on both limits with TLS; without it few connections would survive the handshake."""


class Cutter:
    """A proxy to `member` that listens at `endpoint`. `cuts` counts the connections that it has reset."""

    def __init__(self, member: Member, choice: random.Random) -> None:
        self.member = member
        self.cuts = 0
        self.calm = False
        """While true, connections are not reset."""
        self.endpoint = ""
        self._netloc = b""
        self._choice = choice
        self._serving: set[asyncio.Task[None]] = set()

    async def serve(self) -> asyncio.Server:
        server = await asyncio.start_server(self._connected, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        self.endpoint = f"{self.member.scheme}://127.0.0.1:{port}"
        self._netloc = f"127.0.0.1:{port}".encode()
        return server

    async def stop(self) -> None:
        for task in self._serving:
            task.cancel()
        await asyncio.gather(*self._serving, return_exceptions=True)

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task
        self._serving.add(task)
        # `stop` cancels this task, which Python 3.11 would log as an error.
        with suppress(OSError, asyncio.CancelledError):
            await self._connect(reader, writer)
        writer.transport.abort()
        self._serving.discard(task)

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        factor = HANDSHAKE if self.member.tls else 1
        there, back = await asyncio.open_connection("127.0.0.1", self.member.api_port)
        try:
            async with asyncio.timeout(
                None if self.calm else self._choice.uniform(0, factor * MAX_LIFETIME_S)
            ):
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._pump(reader, back, 1 << 60))
                    group.create_task(self._pump(there, writer, self._choice.randrange(factor * MAX_BYTES)))
        except (TimeoutError, ExceptionGroup):
            self.cuts += 1
        finally:
            back.transport.abort()

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, left: int) -> None:
        """Copy bytes until EOF or, unless `calm`, until `left` are copied; then reset the connection."""
        while left > 0 and (piece := await reader.read(PIECE_BYTES)):
            # The member checks the Host header, so replace the proxy's address.
            piece = piece.replace(self._netloc, f"127.0.0.1:{self.member.api_port}".encode())
            if not self.calm:
                piece = piece[:left]
                left -= len(piece)
            writer.write(piece)
            await writer.drain()
        raise ConnectionResetError


@asynccontextmanager
async def cutters(members: Sequence[Member], choice: random.Random) -> AsyncIterator[list[Cutter]]:
    """Start one proxy for each member, and stop them on exit."""
    made = [Cutter(member, choice) for member in members]
    servers = [await cutter.serve() for cutter in made]
    try:
        yield made
    finally:
        for server, cutter in zip(servers, made, strict=True):
            server.close()
            await cutter.stop()
