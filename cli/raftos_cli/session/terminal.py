"""Connects this process's terminal to a session."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import termios
import tty
from contextlib import ExitStack

from raftos.client import AsyncClient
from raftos.client.sessions.streams import AsyncSessionStream
from raftos.errors import RaftosError
from raftos_cli.common.base import Invocation
from raftos_cli.common.error_groups import first_error

assert sys.platform != "win32"  # For type checkers: there, importing termios has already failed.

RESET = b"\x1b[r\x1b[m\x1b[?1l\x1b>\x1b[?1000;1002;1003;1004;1006;2004;1049l\x1b[?25h\r\n"
"""Undoes the modes that tmux sets, if the connection ends before tmux does so."""


async def attach(run: Invocation, session: str) -> None:
    """Connect this terminal to a session until the user detaches. Raises RaftosError."""
    columns, rows = _size()
    async with (
        AsyncClient(list(run.endpoints) or None, run.context, timeout_s=run.timeout_s) as client,
        await client.sessions.attach(
            session, columns=columns, rows=rows, term=os.environ.get("TERM", "xterm")
        ) as stream,
    ):
        try:
            await _relay(stream)
        except ExceptionGroup as errors:
            _write(RESET)
            raise first_error(errors) from None


async def _relay(stream: AsyncSessionStream) -> None:
    """Put the terminal in raw mode, and copy keys, output and size changes until the stream ends."""
    loop = asyncio.get_running_loop()
    stdin = sys.stdin.fileno()
    typed = asyncio.Queue[bytes]()
    with ExitStack() as stack:
        stack.callback(termios.tcsetattr, stdin, termios.TCSADRAIN, termios.tcgetattr(stdin))
        tty.setraw(stdin, termios.TCSADRAIN)
        async with asyncio.TaskGroup() as group:
            loop.add_reader(stdin, lambda: typed.put_nowait(os.read(stdin, 65_536)))
            stack.callback(loop.remove_reader, stdin)
            loop.add_signal_handler(signal.SIGWINCH, lambda: group.create_task(stream.resize(*_size())))
            stack.callback(loop.remove_signal_handler, signal.SIGWINCH)
            sender = group.create_task(_send(typed, stream))
            while data := await stream.read():
                _write(data)
            sender.cancel()


async def _send(typed: asyncio.Queue[bytes], stream: AsyncSessionStream) -> None:
    """Write the typed bytes to the session, in batches. Raises RaftosError at the end of input."""
    while data := await typed.get():
        await stream.write(data + b"".join(typed.get_nowait() for _ in range(typed.qsize())))
    raise RaftosError("the terminal was closed")


def _size() -> tuple[int, int]:
    columns, rows = os.get_terminal_size(sys.stdin.fileno())
    return columns or 80, rows or 24


def _write(data: bytes) -> None:
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()
