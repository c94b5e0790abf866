"""A TCP proxy in front of a member, which a test can silently partition, throttle or redirect."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

READ_BYTES = 16384


class Proxy:
    """Proxies connections to a member. While it is cut, data is held back and delivered after `heal`."""

    def __init__(self) -> None:
        self.leads_to = ""
        self.bytes_per_s = 0
        """The bandwidth limit; 0 means unlimited."""
        self.address = ""
        self.carried = bytearray()
        self._connected = asyncio.Event()
        self._connected.set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._writers: set[asyncio.StreamWriter] = set()
        """The writers of both ends, tracked here because a task cancelled before it starts closes nothing."""

    def cut(self) -> None:
        self._connected.clear()

    def heal(self) -> None:
        self._connected.set()

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        try:
            await self._connected.wait()
            host, port = self.leads_to.split(":")
            far_reader, far_writer = await asyncio.open_connection(host, int(port), limit=READ_BYTES)
        except (OSError, ValueError):
            writer.transport.abort()
            self._writers.discard(writer)
            return
        self._writers.add(far_writer)
        there = asyncio.create_task(self._carry(reader, far_writer))
        back = asyncio.create_task(self._carry(far_reader, writer))
        for task in (there, back):
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(READ_BYTES):
                if self.bytes_per_s:
                    await asyncio.sleep(len(data) / self.bytes_per_s)
                await self._connected.wait()
                self.carried += data
                writer.write(data)
                await writer.drain()
        except ConnectionError:
            pass  # A reset is a normal end; `finally` passes it on to the other side.
        finally:
            writer.transport.abort()
            self._writers.discard(writer)

    async def close(self) -> None:
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.sleep(0)  # Let connections that were just accepted register their writers.
        for writer in self._writers:
            writer.transport.abort()
        await asyncio.sleep(0)


@asynccontextmanager
async def proxies(count: int) -> AsyncIterator[list[Proxy]]:
    """Start `count` proxies on free ports. The test sets each one's `leads_to` afterwards."""
    made = [Proxy() for _ in range(count)]
    servers = []
    for proxy in made:
        server = await asyncio.start_server(proxy.accept, "127.0.0.1", 0, limit=READ_BYTES)
        host, port = server.sockets[0].getsockname()
        proxy.address = f"{host}:{port}"
        servers.append(server)
    try:
        yield made
    finally:
        for proxy, server in zip(made, servers, strict=True):
            server.close()
            proxy.heal()
            await proxy.close()
