"""Commands started by `raftos exec`, with their input and output streams.

The supervisor runs them like tasks, except that they write to the daemon's pipes and are bound to a
connection instead of a lease. A command is killed when the daemon exits or the client stops reading.

Output is buffered until the client acknowledges it by requesting the next page, so a lost response loses no
output. The command blocks while more than a page is buffered.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import signal
import socket
import termios
from contextlib import ExitStack, suppress

import msgspec

from raftos.agent.stream import READ_BYTES, UNREAD_S, Stream
from raftos.agent.supervisor.run import Order
from raftos.agent.supervisor_client import End, Ended, Running, SupervisorClient, connect, decode_event
from raftos.common.local_cluster import task_variables
from raftos.errors import LimitReached, NotFound, Unavailable
from raftos.rpc.machines import Execute, Execution, Read, Write, Written
from raftos.rpc.sessions import TerminalSize

EXEC_PREFIX = "exec-"
"""The prefix of the ids under which the supervisor runs `exec` commands. No task attempt's id has it."""
MAX_EXEC_COMMANDS = 100
SUPERVISOR_START_S = 15.0
DRAIN_S = 1.0
"""How long output is read after a command exits, if another process holds the pipe open."""


class ExecStream(Stream):
    """One `exec` command, from its start to the last page of its output."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        super().__init__()
        self._pid: int | None = None

    async def begin(self, order: Order, size: TerminalSize | None = None) -> None:
        """Have the supervisor start the command, on a terminal if `size` is given. Raises OSError."""
        if not order.within:  # Otherwise it inherits a task's variables.
            defaults = task_variables(is_own_user=order.user is None and order.uid is None)
            order = order._replace(environment=defaults | order.environment)
        message = msgspec.json.encode({"do": "start", "order": order._asdict()}) + b"\n"
        with ExitStack() as on_failure, ExitStack() as always:
            stdin, self._input = os.openpty()[::-1] if size else os.pipe()
            always.callback(os.close, stdin)
            os.set_blocking(self._input, False)
            if size:
                self.resize(size)
            read_ends = []
            child_streams = [stdin]
            for is_terminal in (bool(size), False):
                read, write = (os.dup(self._input), os.dup(stdin)) if is_terminal else os.pipe()
                on_failure.callback(os.close, read)
                always.callback(os.close, write)
                read_ends.append(read)
                child_streams.append(write)
            sent = socket.send_fds(self._connection, [message], child_streams)
            await asyncio.get_running_loop().sock_sendall(self._connection, message[sent:])
            on_failure.pop_all()
        self._task = asyncio.create_task(self._follow(order.run, *read_ends), name="exec")

    def resize(self, size: TerminalSize) -> None:
        """Set the columns and rows of the command's terminal."""
        if self._input is not None:
            termios.tcsetwinsize(self._input, (size.rows, size.columns))
            if self._pid is not None and self._end is None:
                # The kernel sends SIGWINCH only for a controlling terminal, so send it explicitly.
                with suppress(OSError):
                    os.kill(self._pid, signal.SIGWINCH)

    def close(self) -> None:
        """Close the connection to the supervisor, which stops the command if it is still running."""
        if self._task is None:
            self._connection.close()
        super().close()

    async def _follow(self, run: str, stdout: int, stderr: int) -> None:
        """Copy the command's stdout and stderr until it has ended and its output is drained."""
        copies = {
            asyncio.create_task(self._copy(stdout, "stdout")),
            asyncio.create_task(self._copy(stderr, "stderr")),
        }
        try:
            self._end = await self._wait_for_end(run)
            progress = -1
            while copies and (self._is_full or progress < self._produced + self._confirmed):
                progress = self._produced + self._confirmed
                _, copies = await asyncio.wait(copies, timeout=DRAIN_S)
        finally:
            self._connection.close()
            self._close_input()
            for copy in copies:
                copy.cancel()
            self._drained = True
            self._wake_waiters()

    async def _wait_for_end(self, run: str) -> End:
        """Read the supervisor's events until this command has ended, and return its end."""
        received = b""
        while piece := await asyncio.get_running_loop().sock_recv(self._connection, READ_BYTES):
            *lines, received = (received + piece).split(b"\n")
            for event in map(decode_event, lines):
                if isinstance(event, Running) and event.run == run:
                    self._pid = event.pid
                # The supervisor also sends events of tasks on this connection, so match the run id.
                if isinstance(event, Ended) and event.run == run:
                    return event.end
        return End("lost", None, "it was killed because its supervisor exited")


class ExecCommands:
    """The `exec` commands on this node. They run as `user`, or as the daemon's user if that is None."""

    def __init__(self, supervisor: SupervisorClient, user: str | None) -> None:
        self._supervisor = supervisor
        self._user = user
        self._open: dict[str, ExecStream] = {}
        self._idle_timers: dict[str, asyncio.TimerHandle] = {}

    async def start(self, wanted: Execute) -> str:
        """Start a command and return its id; idempotent per `session`. Raises LimitReached, Unavailable."""
        name = wanted.session or secrets.token_hex(16)
        try:
            async with asyncio.timeout(SUPERVISOR_START_S):
                await self._supervisor.ready()
        except TimeoutError:
            raise Unavailable("this node cannot start commands; see its log") from None
        if name in self._open:
            return name
        if len(self._open) >= MAX_EXEC_COMMANDS:
            self._evict_delivered()
        if len(self._open) >= MAX_EXEC_COMMANDS:
            raise LimitReached(
                f"this node is at its limit of {MAX_EXEC_COMMANDS} remote commands; wait for one to finish"
            )
        order = Order(
            f"{EXEC_PREFIX}{secrets.token_hex(8)}",
            list(wanted.argv),
            wanted.env,
            user=self._user,
            folder=wanted.cwd,
        )
        try:
            session = self._open[name] = ExecStream(connect(self._supervisor.folder))
            self._supervisor.set_exec_count(len(self._open))
            self._reset_idle_timer(name)
            await session.begin(order)
        except OSError as error:
            self._close(name)
            raise Unavailable(f"this node cannot start commands: {error.strerror}") from error
        return name

    async def read(self, wanted: Read) -> Execution:
        """Read the next page of a command's output. Raises NotFound, InvalidInput."""
        return await self._session(wanted.session).read(wanted)

    async def write(self, wanted: Write) -> Written:
        """Write to a command's stdin. Raises NotFound, InvalidInput."""
        return await self._session(wanted.session).write(wanted)

    def stop(self, name: str) -> None:
        """Stop a command and discard its output. Raises NotFound."""
        self._session(name)
        self._close(name)

    def close(self) -> None:
        for name in list(self._open):
            self._close(name)

    def _evict_delivered(self) -> None:
        """Drop the oldest command whose output has been delivered completely."""
        if name := next((name for name, session in self._open.items() if session.is_delivered), None):
            self._close(name)

    def _session(self, name: str) -> ExecStream:
        """Return an open command, and restart its idle timer. Raises NotFound."""
        if name not in self._open:
            raise NotFound(
                "there is no such command; a command is stopped if its output is not read for 30 s"
            )
        self._reset_idle_timer(name)
        return self._open[name]

    def _reset_idle_timer(self, name: str) -> None:
        """Restart the timer that stops the command if its client stops reading."""
        if name in self._idle_timers:
            self._idle_timers[name].cancel()
        self._idle_timers[name] = asyncio.get_running_loop().call_later(UNREAD_S, self._close, name)

    def _close(self, name: str) -> None:
        """Stop a command, and discard its stream and its idle timer."""
        if (session := self._open.pop(name, None)) is not None:
            session.close()
            self._supervisor.set_exec_count(len(self._open))
        if (timer := self._idle_timers.pop(name, None)) is not None:
            timer.cancel()
