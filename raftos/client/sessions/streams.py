"""Byte streams to a session, and local ports that forward to one."""

from __future__ import annotations

import asyncio
import logging
import secrets
from contextlib import suppress
from typing import Any, Self

from raftos.client.blocking import Background, Blocking, blocking
from raftos.client.core import Core
from raftos.errors import Conflict, NotFound, RaftosError
from raftos.rpc import sessions as rpc
from raftos.rpc.machines import MAX_WAIT_MS

WRITE_BYTES = 256 * 1024

_log = logging.getLogger(__name__)


class AsyncSessionStream:
    """A session's terminal, or a TCP connection. The node drops it after 30 s without a call."""

    def __init__(self, core: Core, session: str) -> None:
        self._core = core
        self._key: dict[str, Any] = {"id": session, "stream": secrets.token_hex(16)}
        self._read = self._written = 0
        self._writing = asyncio.Lock()
        self.login_path = ""

    @classmethod
    async def connect(cls, core: Core, session: str, **fields: Any) -> Self:
        """`fields` are those of `ConnectStream`."""
        stream = cls(core, session)
        stream.login_path = (
            await core.ask(rpc.CONNECT, rpc.ConnectStream(**stream._key, **fields))
        ).login_path
        return stream

    async def read(self, *, timeout_s: float | None = None) -> bytes:
        """Wait for bytes; empty at the end. Raises TimeoutError, and Conflict or NotFound if it broke."""
        async with asyncio.timeout(timeout_s):
            while True:
                page = await self._core.ask(
                    rpc.READ, rpc.ReadStream(**self._key, after=self._read, wait_ms=MAX_WAIT_MS)
                )
                self._read = page.next
                if page.pieces or (page.ended and page.exit_code == 0):
                    return b"".join(piece.data for piece in page.pieces)
                if page.ended:
                    raise Conflict(f"the connection to the session broke: {page.reason or 'tmux exited'}")

    async def write(self, data: bytes) -> None:
        """Send all of `data`."""
        async with self._writing:
            start = self._written
            while part := data[self._written - start : self._written - start + WRITE_BYTES]:
                request = rpc.WriteStream(**self._key, at=self._written, data=part)
                self._written = (await self._core.ask(rpc.WRITE, request)).next

    async def write_eof(self) -> None:
        """Close the sending half of a TCP connection."""
        async with self._writing:
            await self._core.ask(rpc.WRITE, rpc.WriteStream(**self._key, at=self._written, end=True))

    async def resize(self, columns: int, rows: int) -> None:
        """Change the size of the terminal."""
        await self._core.ask(rpc.WRITE, rpc.WriteStream(**self._key, size=rpc.TerminalSize(columns, rows)))

    async def close(self) -> None:
        """Disconnect. The session continues."""
        with suppress(RaftosError):  # The node drops it anyway.
            await self._core.ask(rpc.DISCONNECT, rpc.DisconnectStream(**self._key))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncPortForward:
    """Listens on `port` of 127.0.0.1. For an app, `url` includes its password."""

    def __init__(self, core: Core, session: str, name: str) -> None:
        self._core, self._session, self._name = core, session, name
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()
        self.port, self.url = 0, ""

    async def listen(self, port: int, path: str) -> None:
        """Raises Conflict if the port is unavailable."""
        try:
            self._server = await asyncio.start_server(self._accept, "127.0.0.1", port, limit=WRITE_BYTES)
        except OSError as error:
            raise Conflict(f"cannot listen on port {port}: {error.strerror}") from error
        self.port = self._server.sockets[0].getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}{path or '/'}"

    async def close(self) -> None:
        """Stop listening, and close all connections."""
        if self._server is not None:
            self._server.close()
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._serve(reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        task.add_done_callback(lambda _: writer.close())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with (
                await AsyncSessionStream.connect(self._core, self._session, port=self._name) as stream,
                asyncio.TaskGroup() as group,
            ):
                group.create_task(_upload(reader, stream))
                while (data := await stream.read()) and not writer.is_closing():
                    writer.write(data)
                    await writer.drain()
                if not writer.is_closing():
                    writer.write_eof()
        except* RaftosError as errors:
            _log.warning("a forwarded connection failed: %s", errors.exceptions[0])
        except* OSError:
            pass  # The local program disconnected.

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


async def _upload(reader: asyncio.StreamReader, stream: AsyncSessionStream) -> None:
    while data := await reader.read(WRITE_BYTES):
        await stream.write(data)
    with suppress(NotFound):  # The remote end closed long ago.
        await stream.write_eof()


class SessionStream(Blocking):
    """The blocking form of `AsyncSessionStream`."""

    read = blocking(AsyncSessionStream.read)
    write = blocking(AsyncSessionStream.write)
    resize = blocking(AsyncSessionStream.resize)
    close = blocking(AsyncSessionStream.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class PortForward(Blocking):
    """The blocking form of `AsyncPortForward`. It forwards in the background."""

    def __init__(self, background: Background, forward: AsyncPortForward) -> None:
        super().__init__(background, forward)
        self.port, self.url = forward.port, forward.url

    close = blocking(AsyncPortForward.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
