"""Byte streams to a session, and local ports that forward to one."""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import AsyncGenerator, AsyncIterable
from contextlib import suppress
from typing import Any, Self

from raftos.client.arguments import Duration, optional_seconds
from raftos.client.blocking import Background, Blocking, blocking
from raftos.client.core import Core
from raftos.errors import Conflict, NotFound, RaftosError
from raftos.rpc import sessions as rpc
from raftos.rpc.machines import MAX_WAIT_MS, Execution

WRITE_BYTES = 256 * 1024
KEEPALIVE_S = 10.0

_log = logging.getLogger(__name__)


class AsyncSessionStream:
    """A session's terminal, command or TCP connection. The node drops it after 30 s without a call."""

    def __init__(self, core: Core, session: str) -> None:
        self._core = core
        self._key: dict[str, Any] = {"id": session, "stream": secrets.token_hex(16)}
        self._read = self._written = 0
        self._writing = asyncio.Lock()
        self._errors: bytearray | None = None
        """The stderr of `sshd`, which must not be mixed into its protocol."""
        self.login_path = ""

    @classmethod
    async def connect(cls, core: Core, session: str, **fields: Any) -> Self:
        """Open a stream to a session. `fields` are those of `ConnectStream`."""
        stream = cls(core, session)
        stream._errors = bytearray() if fields.get("ssh") else None
        stream.login_path = (
            await core.ask(rpc.CONNECT, rpc.ConnectStream(**stream._key, **fields))
        ).login_path
        return stream

    async def read(self, *, timeout_s: Duration | None = None) -> bytes:
        """Wait for bytes; empty at the end. Raises TimeoutError, and Conflict or NotFound if it broke."""
        async with asyncio.timeout(optional_seconds("timeout_s", timeout_s)):
            while True:
                page = await self._page()
                data = bytearray()
                for piece in page.pieces:
                    (self._errors if self._errors is not None and piece.stream == "stderr" else data).extend(
                        piece.data
                    )
                if data or (page.ended and page.exit_code == 0):
                    return bytes(data)
                if page.ended:
                    errors = "tmux exited" if self._errors is None else self._errors.decode(errors="replace")
                    reason = page.reason or errors.strip() or "sshd exited"
                    raise Conflict(f"the connection to the session broke: {reason}")

    async def _page(self) -> Execution:
        """Wait for the next page of output."""
        page = await self._core.ask(
            rpc.READ, rpc.ReadStream(**self._key, after=self._read, wait_ms=MAX_WAIT_MS)
        )
        self._read = page.next
        return page

    async def pages(self, source: AsyncIterable[bytes] | None) -> AsyncGenerator[Execution, None]:
        """Send `source` as a command's input, yield its output until it ends, and close the stream.

        The command blocks while the caller takes no pages.
        """
        sending = asyncio.create_task(self._send(source))
        keeping = asyncio.create_task(self._keep_open())
        try:
            while not (page := await self._page()).ended:
                yield page
                if sending.done():
                    sending.result()  # A failed input must not look like its end.
            yield page
        finally:
            sending.cancel()
            keeping.cancel()
            await asyncio.gather(sending, keeping, return_exceptions=True)
            await self.close()

    async def _send(self, source: AsyncIterable[bytes] | None) -> None:
        """Write all of `source`, and then close the input."""
        if source is not None:
            async for data in source:
                await self.write(data)
        await self.write_eof()

    async def _keep_open(self) -> None:
        """Send empty writes, so that the node does not drop the stream."""
        while True:
            await asyncio.sleep(KEEPALIVE_S)
            with suppress(RaftosError):  # The next read reports it.
                await self._core.ask(rpc.WRITE, rpc.WriteStream(**self._key))

    async def write(self, data: bytes) -> None:
        """Send all of `data`."""
        async with self._writing:
            start = self._written
            while part := data[self._written - start : self._written - start + WRITE_BYTES]:
                request = rpc.WriteStream(**self._key, at=self._written, data=part)
                self._written = (await self._core.ask(rpc.WRITE, request)).next

    async def write_eof(self) -> None:
        """Close a command's input, or the sending half of a TCP connection."""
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
        self._core = core
        self._session = session
        self._name = name
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()
        self.port = 0
        self.url = ""

    async def listen(self, port: int, path: str) -> None:
        """Listen on a local port, and set `port` and `url`. Raises Conflict if the port is unavailable."""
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
        """Forward a new local connection in the background."""
        task = asyncio.create_task(self._serve(reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        task.add_done_callback(lambda _: writer.close())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Relay one local connection to the session's port, in both directions."""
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
    """Copy a local connection's data to the session until its end."""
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
        self.port = forward.port
        self.url = forward.url

    close = blocking(AsyncPortForward.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
