"""`raftos exec NODE -- CMD...`: runs a command on one node, forwarding its streams and exit code.

The command is not a task: it is not scheduled or retried, and it stops when the CLI exits. Exit code 125
means that it could not be run or was lost; 126 and 127 have their shell meanings.
"""

from __future__ import annotations

import asyncio
import os
import stat
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing
from io import UnsupportedOperation
from typing import TYPE_CHECKING, Any

import click

from raftos.errors import RaftosError
from raftos_cli.common.base import Invocation, Pair, Text, pass_invocation
from raftos_cli.common.env_file import ENV_FILE, read_env_files
from raftos_cli.common.names import machines
from raftos_cli.common.passthrough import Wrapping, words_of
from raftos_cli.common.stdin import read_on_thread
from raftos_cli.common.streams import FAILED, write_piece

if TYPE_CHECKING:
    from raftos.rpc.machines import Execution

READ_BYTES = 64 * 1024


@click.command(
    "exec",
    cls=Wrapping,
    params=[ENV_FILE],
    examples="""
        raftos exec n2 -- hostname
        raftos exec n2 -- sh -c 'df -h /; free -m'
        tar c folder | raftos exec n2 --cwd /tmp -- tar x
    """,
)
@click.argument("node", type=Text(), shell_complete=machines)
@click.option("--env", type=Pair(), multiple=True, metavar="K=V", help="Set an environment variable.")
@click.option("--cwd", metavar="DIR", help="Working directory.  [default: /]")
@click.option("-n", "--no-stdin", is_flag=True, help="Do not read stdin, as in a `while read` loop.")
@pass_invocation
@click.pass_context
def exec(ctx: click.Context, run: Invocation, /, node: str, cwd: str | None, **options: Any) -> int:
    """Run CMD on NODE.

    Stdin, stdout, stderr and the exit code are forwarded.

    No terminal is allocated, so full-screen programs do not work.
    """
    words = words_of(ctx)
    if not words:
        raise click.UsageError("Write the command after --, like: raftos exec n2 -- hostname", ctx)
    env = read_env_files(options["env_file"]) | dict(options["env"])
    try:
        return asyncio.run(_execute(run, node, words, env, cwd, reads_stdin=not options["no_stdin"]))
    except RaftosError as error:
        run.report(error)
        return FAILED


async def _execute(
    run: Invocation,
    node: str,
    words: Sequence[str],
    env: dict[str, str],
    cwd: str | None,
    *,
    reads_stdin: bool,
) -> int:
    """Run a command on a node with this process's streams, and return its exit code."""
    from raftos.client import AsyncClient

    async with AsyncClient(list(run.endpoints) or None, run.context, timeout_s=run.timeout_s) as client:
        stdin = read_input(run) if reads_stdin else None
        pages = client.machines.execute(node, words, env=env, cwd=cwd, input=stdin)
        return await write_output(run, pages)


async def write_output(run: Invocation, pages: AsyncGenerator[Execution, None]) -> int:
    """Forward a command's output and return its exit code. A thread writes, as stdout may block."""

    def write(page: Execution) -> None:
        for piece in page.pieces:
            write_piece(piece)

    async with aclosing(pages):
        async for page in pages:
            await asyncio.to_thread(write, page)
            if page.ended and page.reason:
                run.report(RaftosError(page.reason))
            if page.ended:
                return FAILED if page.exit_code is None else page.exit_code
    return FAILED


async def read_input(run: Invocation) -> AsyncIterator[bytes]:
    """Yield stdin as it arrives. A terminal is not read, because the user would not send EOF."""
    if sys.stdin is None or sys.stdin.isatty():
        return
    if run.shell is not None:
        return  # Inside `raftos shell`, stdin carries the script's next commands.
    if not _is_stdin_pollable():
        while data := await asyncio.to_thread(sys.stdin.buffer.read, READ_BYTES):
            yield data
        return
    if sys.platform == "win32":  # The Windows event loop cannot wait for an inherited pipe.
        while data := await read_on_thread(READ_BYTES):
            yield data
        return
    reader = asyncio.StreamReader()
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    try:
        while data := await reader.read(READ_BYTES):
            yield data
    finally:
        transport.close()


def _is_stdin_pollable() -> bool:
    """Return whether stdin is a pipe or a socket. The event loop cannot poll a regular file."""
    try:
        kind = os.fstat(sys.stdin.fileno()).st_mode
    except UnsupportedOperation:  # Stdin has no file descriptor, as in tests.
        return False
    return stat.S_ISFIFO(kind) or stat.S_ISSOCK(kind)
