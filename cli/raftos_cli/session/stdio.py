"""Connects this process's standard streams to a command in a session."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from raftos.client import AsyncClient
from raftos.errors import RaftosError
from raftos_cli.common.base import Invocation
from raftos_cli.common.streams import FAILED
from raftos_cli.exec import read_input, write_output


def forward_stdio(run: Invocation, session: str, argv: Sequence[str] | None) -> int:
    """Run `argv`, or `sshd` if it is None. Returns the exit code."""
    try:
        return asyncio.run(_forward(run, session, argv))
    except RaftosError as error:
        run.report(error)
        return FAILED


async def _forward(run: Invocation, session: str, argv: Sequence[str] | None) -> int:
    """Connect stdio to a command or to `sshd` in a session, and return the exit code."""
    with _cancelled_by_signals():
        async with AsyncClient(list(run.endpoints) or None, run.context, timeout_s=run.timeout_s) as client:
            if argv is None:
                return await write_output(run, (await client.sessions.ssh(session)).pages(read_input(run)))
            return await write_output(run, client.sessions.execute(session, argv, input=read_input(run)))


@contextmanager
def _cancelled_by_signals() -> Iterator[None]:
    """Disconnect before dying of SIGTERM, or of the SIGHUP that ssh sends. The node would wait for 30 s."""
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    received = []

    def cancel(number: int) -> None:
        assert task is not None
        received.append(number)
        task.cancel()

    if sys.platform != "win32":
        for number in (signal.SIGHUP, signal.SIGTERM):
            if signal.getsignal(number) == signal.SIG_DFL:
                loop.add_signal_handler(number, cancel, number)
    try:
        yield
    finally:
        if received:
            loop.remove_signal_handler(received[0])
            signal.raise_signal(received[0])
