"""Transfers of large HTTP bodies to and from one member, over dedicated connections.

Bodies are sent from and received into the caller's buffers without copying. A response is read only as fast
as the caller consumes it, so nothing is buffered here.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress
from mmap import mmap
from typing import Any, cast
from weakref import WeakValueDictionary

from raftos.client.http import watchdog
from raftos.client.http.connection import Address, Answer, Broken, Dialer, Silent, Watch
from raftos.common.body_reader import IDLE_TIMEOUT_S, Inflow

Block = bytes | bytearray | memoryview | mmap
PIECE_BYTES = 1024 * 1024
PROGRESS_CHECKS = 10
"""How often a transfer is checked for progress within its timeout."""
MAX_HEAD_BYTES = 32 * 1024
MAX_ERROR_BYTES = 64 * 1024

_connections: WeakValueDictionary[int, BulkConnection] = WeakValueDictionary()


def traffic_by_connection() -> dict[int, bytes]:
    """Return the kernel's counters for each open bulk connection of this process. Works on any thread."""
    found = {}
    for reference in _connections.valuerefs():
        if connection := reference():
            with suppress(ValueError):  # Its thread has just closed it.
                found[id(connection)] = watchdog.traffic(connection.transport)
    return {key: counters for key, counters in found.items() if counters}


class Reply:
    """A response whose body is not read yet. Header names are in lower case."""

    def __init__(self, status: int, headers: dict[str, str], inflow: Inflow, url: str) -> None:
        self.status = status
        self.headers = headers
        self.size_bytes = inflow.left_bytes
        self._inflow = inflow
        self._url = url

    async def fill(self, buffer: memoryview, idle_timeout_s: float = IDLE_TIMEOUT_S) -> int:
        """Read until the buffer is full or the body ends, and return the byte count. Raises Broken."""
        try:
            return await self._inflow.fill(buffer, idle_timeout_s)
        except ConnectionResetError as error:
            raise Broken(f"lost the connection to {self._url}: {error}") from error

    async def fill_partly(self, buffer: memoryview) -> int:
        """As `fill`, but keep what arrived before a disconnect, so that a retry starts at the failure."""
        try:
            return await self._inflow.fill_partly(buffer)
        except ConnectionResetError as error:
            raise Broken(f"lost the connection to {self._url}: {error}") from error

    async def answer(self) -> Answer:
        """Read a short response into memory; the body is truncated to MAX_ERROR_BYTES."""
        body = bytearray(min(self.size_bytes, MAX_ERROR_BYTES))
        await self.fill(memoryview(body))
        return Answer(self.status, bytes(body), self.headers.get("content-type", ""), None)

    @property
    def is_done(self) -> bool:
        """Whether the connection may be used again."""
        return self._inflow.left_bytes == 0 and self.headers.get("connection") != "close"


class BulkConnection(asyncio.Protocol):
    """A connection for large bodies, which carries one request at a time."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport
        self._head = b""
        self._answered: asyncio.Future[bytes] | None = None
        self._drained: asyncio.Future[None] | None = None
        self._lost = asyncio.Event()

    async def exchange(self, head: bytes, body: Block, url: str, idle_timeout_s: float) -> Reply:
        """Send a request and return the reply once its headers arrive. Raises Broken, Silent."""
        self._head = b""
        self._answered = asyncio.get_running_loop().create_future()
        self.transport.write(head)
        self.transport.resume_reading()
        try:
            if isinstance(body, mmap):
                await self._write_pieces(body, self._answered, idle_timeout_s)
            elif body:
                self.transport.write(body)
            await self._wait_while_moving([self._answered], idle_timeout_s)
        finally:
            # Stop waiting for the response headers; this has no effect if they have arrived.
            self._answered.cancel()
        if self._answered.cancelled():
            raise Silent(f"{url} did not respond within {idle_timeout_s:.3g} s")
        try:
            return self._reply(self._answered.result(), url)
        except (ConnectionResetError, ValueError) as error:
            raise Broken(f"lost the connection to {url}: {error}") from error

    async def _wait_while_moving(self, futures: list[asyncio.Future[Any]], idle_timeout_s: float) -> bool:
        """Wait for one of the futures. Return False once no byte has moved for `idle_timeout_s`."""
        position = None
        idle_checks = 0
        while idle_checks < PROGRESS_CHECKS:
            step_s = idle_timeout_s / PROGRESS_CHECKS
            done, _ = await asyncio.wait(futures, timeout=step_s, return_when=asyncio.FIRST_COMPLETED)
            if done:
                return True
            # Only the kernel's counters show a body advance after it has entered the socket's buffers.
            latest = (self.transport.get_write_buffer_size(), watchdog.traffic(self.transport))
            idle_checks = idle_checks + 1 if position in {None, latest} else 0
            position = latest
        return False

    async def _write_pieces(self, body: mmap, answered: asyncio.Future[bytes], idle_timeout_s: float) -> None:
        """Send a mapped file without buffering it. A stall cancels `answered`."""
        for start in range(0, len(body), PIECE_BYTES):
            if self._drained is not None:
                is_done = await self._wait_while_moving([answered, self._drained], idle_timeout_s)
                if not is_done:
                    answered.cancel()
            if answered.done() or not self.is_open:
                return
            self.transport.write(body[start : start + PIECE_BYTES])

    def _reply(self, data: bytes, url: str) -> Reply:
        """Parse the response headers. Raises ValueError unless they are HTTP/1.1 with a Content-Length."""
        head, _, first = data.partition(b"\r\n\r\n")
        status, *lines = head.decode("latin-1").split("\r\n")
        headers = {
            name.lower(): value.strip()
            for name, _, value in (connection.partition(":") for connection in lines)
        }
        size_bytes = int(headers.get("content-length", ""))
        return Reply(int(status.split(" ")[1]), headers, Inflow(self.transport, self, first, size_bytes), url)

    @property
    def is_open(self) -> bool:
        return not self.transport.is_closing()

    def rest(self) -> None:
        """Make the connection idle, and keep reading in order to notice if the member closes it."""
        self._answered = self._drained = None
        self.transport.set_protocol(self)
        self.transport.resume_reading()

    def abort(self) -> None:
        self.transport.abort()

    async def close(self) -> None:
        self.transport.abort()
        await self._lost.wait()

    # Callbacks of `asyncio.Protocol`, which the event loop calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Uvloop's transport has the methods of `asyncio.Transport` but is not a subclass.
        self.transport = cast("asyncio.Transport", transport)
        _connections[id(self)] = self

    def pause_writing(self) -> None:
        self._drained = asyncio.get_running_loop().create_future()

    def resume_writing(self) -> None:
        if self._drained is not None:
            self._drained.set_result(None)
            self._drained = None

    def data_received(self, data: bytes) -> None:
        self._head += data
        if self._answered is None or self._answered.done() or len(self._head) > MAX_HEAD_BYTES + len(data):
            self.transport.abort()  # The member sent data that no request asked for, or oversized headers.
        elif b"\r\n\r\n" in self._head:
            self.transport.pause_reading()
            self._answered.set_result(self._head)

    def connection_lost(self, exc: Exception | None) -> None:
        self._lost.set()
        if self._answered is not None and not self._answered.done():
            self._answered.set_exception(ConnectionResetError("the connection was closed"))


class Bulk:
    """A pool of idle connections for large bodies, by address."""

    def __init__(self, dialling: Dialer) -> None:
        self._dialling = dialling
        self._idle: defaultdict[Address, list[BulkConnection]] = defaultdict(list)

    @asynccontextmanager
    async def exchange(
        self, address: Address, head: bytes, body: Block, idle_timeout_s: float, watch: Watch = nullcontext
    ) -> AsyncIterator[Reply]:
        """Send a request and yield its reply. Raises Unreachable, Broken, Silent."""
        connection = self._take(address) or await self._dialling.connect(
            address, idle_timeout_s, BulkConnection
        )
        reply = None
        try:
            with watch(connection.transport):
                reply = await connection.exchange(head, body, address.url, idle_timeout_s)
                yield reply
        finally:
            if reply is not None and reply.is_done and connection.is_open:
                connection.rest()
                self._idle[address].append(connection)
            else:
                connection.abort()

    def drop(self, address: Address) -> None:
        """Close the idle connections to a member that has failed."""
        for connection in self._idle.pop(address, ()):
            connection.abort()

    def _take(self, address: Address) -> BulkConnection | None:
        """Remove and return an open idle connection to an address, or None."""
        idle = self._idle[address]
        while idle:
            connection = idle.pop()
            if connection.is_open:
                return connection
        return None

    async def close(self) -> None:
        connections = [connection for idle in self._idle.values() for connection in idle]
        self._idle.clear()
        await asyncio.gather(*(connection.close() for connection in connections))
