"""Commands started by `raftos exec`, with their input and output streams.

The keeper runs them as it runs tasks, but with pipes of ours in place of files, and bound to a connection
instead of a lease: if this daemon ends, or nobody reads any more, so does the command. Output waits here
until the reader confirms it by asking for what follows; above a page of it the command waits. So nothing is
lost when an answer is, and nothing is kept that nobody wants.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
from collections import deque
from contextlib import ExitStack, suppress
from time import time_ns
from typing import Literal

import msgspec

from raftos.agent.supervisor.run import Order
from raftos.agent.supervisor_client import End, Ended, SupervisorClient, connect, decode_event
from raftos.errors import InvalidInput, LimitReached, NotFound, Unavailable
from raftos.rpc.machines import PAGE_BYTES, Execute, Execution, Piece, Read, Write, Written

SESSION = "exec-"
"""Begin of the names by which the keeper knows these commands; no task is called so."""
MOST_SESSIONS = 100
UNREAD_S = 30.0
KEEPER_START_S = 15.0
DRAIN_S = 1.0
"""Output is read for so long after the end of a command, if something holds it open."""
READ_BYTES = 64 * 1024
WRITE_WAIT_S = 1.0
"""An input that the command does not read is tried for so long, before the answer says how far it got."""


class Session:
    """One command, from its start to the last page of its output."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._input: int | None = None
        self._writing = asyncio.Lock()
        self._written = 0
        self._output: deque[Piece] = deque()
        """Pieces that were not confirmed yet; the first one begins at `_confirmed`."""
        self._confirmed = self._produced = 0
        self._change = asyncio.Event()
        self._end: End | None = None
        self._drained = False
        self.is_delivered = False
        """The last page was sent; the session only remains for a retry of that read."""
        self._task: asyncio.Task[None] | None = None

    async def begin(self, order: Order) -> None:
        """Have the keeper start it. Raises OSError."""
        message = msgspec.json.encode({"do": "start", "order": order._asdict()}) + b"\n"
        with ExitStack() as on_failure, ExitStack() as always:
            stdin, self._input = os.pipe()
            always.callback(os.close, stdin)
            os.set_blocking(self._input, False)
            ours, theirs = [], [stdin]
            for _ in ("stdout", "stderr"):
                read, write = os.pipe()
                on_failure.callback(os.close, read)
                always.callback(os.close, write)
                ours.append(read)
                theirs.append(write)
            sent = socket.send_fds(self._connection, [message], theirs)
            await asyncio.get_running_loop().sock_sendall(self._connection, message[sent:])
            on_failure.pop_all()
        self._task = asyncio.create_task(self._follow(order.run, *ours), name="exec")

    def close(self) -> None:
        """End the command, if it runs: its connection ends."""
        if self._task is None:
            self._connection.close()
        else:
            # A task that is cancelled before its first step would not release its pipes.
            asyncio.get_running_loop().call_soon(self._task.cancel)
        self._close_input()

    # Its output.

    async def read(self, wanted: Read) -> Execution:
        """The page from `after` on; all before it is confirmed. Raises InvalidInput."""
        if not self._confirmed <= wanted.after <= self._produced:
            raise InvalidInput(
                f"resume from position {self._confirmed}; earlier output was read and discarded"
            )
        while self._confirmed < wanted.after:
            self._confirmed += len(self._output.popleft().data)
        self._tell()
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

    def _tell(self) -> None:
        """Wake everybody who waits for a change."""
        waited_for, self._change = self._change, asyncio.Event()
        waited_for.set()

    @property
    def _is_full(self) -> bool:
        return self._produced - self._confirmed > PAGE_BYTES

    async def _follow(self, run: str, stdout: int, stderr: int) -> None:
        copies = {
            asyncio.create_task(self._copy(stdout, "stdout")),
            asyncio.create_task(self._copy(stderr, "stderr")),
        }
        try:
            self._end = await self._wait_for_end(run)
            produced = -1
            while copies and (self._is_full or produced < self._produced):
                produced = self._produced
                _, copies = await asyncio.wait(copies, timeout=DRAIN_S)
        finally:
            self._connection.close()
            self._close_input()
            for copy in copies:
                copy.cancel()
            self._drained = True
            self._tell()

    async def _wait_for_end(self, run: str) -> End:
        received = b""
        while piece := await asyncio.get_running_loop().sock_recv(self._connection, READ_BYTES):
            *lines, received = (received + piece).split(b"\n")
            for event in map(decode_event, lines):
                if isinstance(event, Ended) and event.run == run:  # The ends of tasks arrive here too.
                    return event.end
        return End("lost", None, "it was killed because its supervisor exited")

    async def _copy(self, pipe: int, stream: Literal["stdout", "stderr"]) -> None:
        reader = asyncio.StreamReader(READ_BYTES)
        transport, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(pipe, "rb", buffering=0)
        )
        try:
            while data := await reader.read(READ_BYTES):
                self._output.append(Piece(time_ns() // 1_000_000, stream, data))
                self._produced += len(data)
                self._tell()
                while self._is_full:
                    await self._change.wait()
        finally:
            transport.close()

    # Its input.

    async def write(self, wanted: Write) -> Written:
        """Write as much as the command takes within a moment. Raises InvalidInput."""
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
            if self._input is None:  # Nobody reads it any more, as if it had.
                self._written += len(left)
            elif wanted.end and not left:
                self._close_input()
            return Written(self._written)

    async def _write_some(self, pipe: int, data: memoryview) -> int:
        try:
            return os.write(pipe, data)
        except BlockingIOError:
            await _writable(pipe)
        except BrokenPipeError:
            self._close_input()
        return 0

    def _close_input(self) -> None:
        if self._input is not None:
            os.close(self._input)
            self._input = None


async def _writable(pipe: int) -> None:
    loop = asyncio.get_running_loop()
    writable = asyncio.Event()
    pipe = os.dup(pipe)  # The session may close its own descriptor during the wait.
    loop.add_writer(pipe, writable.set)
    try:
        await writable.wait()
    finally:
        loop.remove_writer(pipe)
        os.close(pipe)


class Sessions:
    """All such commands of this machine. `user` is the one they run as; None for the daemon's own."""

    def __init__(self, supervisor: SupervisorClient, user: str | None) -> None:
        self._supervisor = supervisor
        self._user = user
        self._open: dict[str, Session] = {}
        self._unread: dict[str, asyncio.TimerHandle] = {}

    async def start(self, wanted: Execute) -> str:
        """Start a command; one of the same `session` is started once. Raises LimitReached, Unavailable."""
        name = wanted.session or secrets.token_hex(16)
        try:
            async with asyncio.timeout(KEEPER_START_S):
                await self._supervisor.ready()
        except TimeoutError:
            raise Unavailable("this node cannot start commands; see its log") from None
        if name in self._open:
            return name
        if len(self._open) >= MOST_SESSIONS:
            self._evict_delivered()
        if len(self._open) >= MOST_SESSIONS:
            raise LimitReached(
                f"this node is at its limit of {MOST_SESSIONS} remote commands; wait for one to finish"
            )
        order = Order(
            f"{SESSION}{secrets.token_hex(8)}",
            list(wanted.argv),
            wanted.env,
            user=self._user,
            folder=wanted.cwd,
        )
        try:
            session = self._open[name] = Session(connect(self._supervisor.folder))
            self._supervisor.set_sessions(len(self._open))
            self._is_read(name)
            await session.begin(order)
        except OSError as error:
            self._close(name)
            raise Unavailable(f"this node cannot start commands: {error.strerror}") from error
        return name

    async def read(self, wanted: Read) -> Execution:
        """Raises NotFound, InvalidInput."""
        return await self._session(wanted.session).read(wanted)

    async def write(self, wanted: Write) -> Written:
        """Raises NotFound, InvalidInput."""
        return await self._session(wanted.session).write(wanted)

    def stop(self, name: str) -> None:
        """Raises NotFound."""
        self._session(name)
        self._close(name)

    def close(self) -> None:
        for name in list(self._open):
            self._close(name)

    def _evict_delivered(self) -> None:
        """Drop the oldest session whose client has been sent everything."""
        if name := next((name for name, session in self._open.items() if session.is_delivered), None):
            self._close(name)

    def _session(self, name: str) -> Session:
        if name not in self._open:
            raise NotFound(
                "there is no such command; a command is stopped if its output is not read for 30 s"
            )
        self._is_read(name)
        return self._open[name]

    def _is_read(self, name: str) -> None:
        """Somebody is there: begin to wait anew."""
        if name in self._unread:
            self._unread[name].cancel()
        self._unread[name] = asyncio.get_running_loop().call_later(UNREAD_S, self._close, name)

    def _close(self, name: str) -> None:
        if (session := self._open.pop(name, None)) is not None:
            session.close()
            self._supervisor.set_sessions(len(self._open))
        if (timer := self._unread.pop(name, None)) is not None:
            timer.cancel()
