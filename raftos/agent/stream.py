"""Resumable byte streams over descriptors. Up to a page of output is buffered until it is acknowledged."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from collections import deque
from contextlib import suppress
from time import time_ns
from typing import Literal

from raftos.agent.supervisor_client import End
from raftos.errors import InvalidInput
from raftos.rpc.machines import PAGE_BYTES, Execution, Piece, Read, Write, Written
from raftos.rpc.sessions import ReadStream, WriteStream

UNREAD_S = 30.0
READ_BYTES = 64 * 1024
WRITE_WAIT_S = 1.0
"""How long a write waits for the command to read its input before it reports partial progress, in seconds."""


class Stream:
    def __init__(self) -> None:
        self._input: int | None = None
        self._writing = asyncio.Lock()
        self._written = 0
        self._output: deque[Piece] = deque()
        """Output that the reader has not acknowledged; the first piece starts at offset `_confirmed`."""
        self._confirmed = self._produced = 0
        self._change = asyncio.Event()
        self._end: End | None = None
        self._drained = False
        self.is_delivered = False
        """The last page was sent; the session only remains for a retry of that read."""
        self._task: asyncio.Task[None] | None = None

    def close(self) -> None:
        if self._task is not None:
            # A task that is cancelled before its first step would not release its descriptors.
            asyncio.get_running_loop().call_soon(self._task.cancel)
        self._close_input()

    # Output.

    async def read(self, wanted: Read | ReadStream) -> Execution:
        """Return the output from offset `after`, and discard everything before it. Raises InvalidInput."""
        if not self._confirmed <= wanted.after <= self._produced:
            raise InvalidInput(
                f"resume from position {self._confirmed}; earlier output was read and discarded"
            )
        while self._confirmed < wanted.after:
            self._confirmed += len(self._output.popleft().data)
        self._wake_waiters()
        if not self._output and not self._drained:
            with suppress(TimeoutError):
                async with asyncio.timeout(wanted.wait_ms / 1000):
                    await self._change.wait()
        pieces = list(self._output)
        following = self._confirmed + sum(len(piece.data) for piece in pieces)
        if self._end is None or not self._drained:
            return Execution(pieces=pieces, next=following, ended=False)
        self.is_delivered = True
        return Execution(
            pieces=pieces, next=following, ended=True, exit_code=self._end.exit_code, reason=self._end.message
        )

    def _wake_waiters(self) -> None:
        """Wake all tasks that are waiting for the stream to change."""
        waited_for, self._change = self._change, asyncio.Event()
        waited_for.set()

    @property
    def _is_full(self) -> bool:
        return self._produced - self._confirmed > PAGE_BYTES

    async def _copy(self, descriptor: int, stream: Literal["stdout", "stderr"]) -> None:
        """Copy a descriptor to the output until it ends, then close it."""
        try:
            os.set_blocking(descriptor, False)
            while data := await _read_some(descriptor):
                self._output.append(Piece(time_ns() // 1_000_000, stream, data))
                self._produced += len(data)
                self._wake_waiters()
                while self._is_full:
                    await self._change.wait()
        finally:
            os.close(descriptor)

    # Input.

    async def write(self, wanted: Write | WriteStream) -> Written:
        """Write as much input as the command accepts within `WRITE_WAIT_S`. Raises InvalidInput."""
        async with self._writing:
            if wanted.at > self._written:
                raise InvalidInput(f"expected input at position {self._written}, not {wanted.at}")
            left = memoryview(wanted.data)[self._written - wanted.at :]
            with suppress(TimeoutError):
                async with asyncio.timeout(WRITE_WAIT_S):
                    while left and self._input is not None:
                        taken = await self._write_some(self._input, left)
                        left = left[taken:]
                        self._written += taken
            # The command's input is closed: discard the rest, but count it as written.
            if self._input is None:
                self._written += len(left)
            elif wanted.end and not left:
                self._close_input()
            return Written(self._written)

    async def _write_some(self, pipe: int, data: memoryview) -> int:
        """Write what the descriptor accepts and return the count, or wait until it is writable."""
        try:
            return os.write(pipe, data)
        except BlockingIOError:
            await _ready(pipe, writing=True)
        except OSError:  # The pipe, socket or terminal was closed.
            self._close_input()
        return 0

    def _close_input(self) -> None:
        if self._input is not None:
            os.close(self._input)
            self._input = None


class SocketStream(Stream):
    """Owns a connected non-blocking socket. It ends with exit code 0, or 1 after a reset."""

    def __init__(self, connection: socket.socket) -> None:
        super().__init__()
        self._input = os.dup(connection.fileno())
        self._task = asyncio.create_task(self._follow(connection.detach()), name="forward")

    async def _follow(self, descriptor: int) -> None:
        """Copy the socket's data to the output until the connection ends, and record how it ended."""
        try:
            await self._copy(descriptor, "stdout")
            self._end = End("exited", 0, "")
        except OSError as error:
            self._end = End("lost", 1, str(error.strerror))
        finally:
            self._drained = True
            self._wake_waiters()

    def _close_input(self) -> None:
        if self._input is not None:
            descriptor, self._input = self._input, None
            with socket.socket(fileno=descriptor) as connection, suppress(OSError):
                connection.shutdown(socket.SHUT_WR)


async def _read_some(descriptor: int) -> bytes:
    """Wait for data on a descriptor, and return it; empty at the end."""
    while True:
        await _ready(descriptor, writing=False)
        try:
            return os.read(descriptor, READ_BYTES)
        except OSError as error:
            if error.errno == errno.EIO:  # The end of a terminal.
                return b""
            if error.errno != errno.EAGAIN:
                raise


async def _ready(descriptor: int, *, writing: bool) -> None:
    """Wait until a descriptor is readable, or with `writing`, writable."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    if writing:  # The stream may close its input during the wait.
        descriptor = os.dup(descriptor)
    (loop.add_writer if writing else loop.add_reader)(descriptor, ready.set)
    try:
        await ready.wait()
    finally:
        (loop.remove_writer if writing else loop.remove_reader)(descriptor)
        if writing:
            os.close(descriptor)
