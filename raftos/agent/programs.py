"""Runs the host's programs for the agent. One that times out is killed with its process group.

Both functions return the program's stdout, and raise OSError or SubprocessError.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import IO, Any

KILL_TIMEOUT_S = 5.0
POLL_S = 0.005
READ_BYTES = 65_536
_OPTIONS: dict[str, Any] = {
    "stdin": subprocess.DEVNULL,
    "stdout": subprocess.PIPE,
    "stderr": subprocess.PIPE,
    "start_new_session": True,
}


def run_blocking(argv: Sequence[str], timeout_s: float, **options: Any) -> str:
    """Run a program, and return its stdout. `options` are those of `subprocess.Popen`."""
    with subprocess.Popen(argv, **_OPTIONS, **options) as process:
        try:
            output, errors = process.communicate(timeout=timeout_s)
        except BaseException:
            _kill_group(process.pid)
            raise
    return _checked(argv, process.returncode, output, errors)


async def run(argv: Sequence[str], timeout_s: float, **options: Any) -> str:
    """Run a program without blocking, and return its stdout. Cancelling this kills the program too.

    It avoids the event loop's own subprocesses, because uvloop rejects options such as `user`.
    """
    process = subprocess.Popen(argv, **_OPTIONS, **options)  # noqa: ASYNC220 - asyncio starts one like this
    try:
        with _reading(process.stdout) as output, _reading(process.stderr) as errors:
            async with asyncio.timeout(timeout_s):
                await asyncio.wait([output, errors])
                await _wait_for_exit(process)
    except BaseException:
        _kill_group(process.pid)
        with suppress(TimeoutError):
            async with asyncio.timeout(KILL_TIMEOUT_S):
                await _wait_for_exit(process)
        raise
    return _checked(argv, process.returncode, output.result(), errors.result())


@contextmanager
def _reading(pipe: IO[bytes] | None) -> Iterator[asyncio.Future[bytes]]:
    """Yield a future for all that the pipe delivers, and close the pipe after the block."""
    assert pipe is not None
    loop = asyncio.get_running_loop()
    whole: asyncio.Future[bytes] = loop.create_future()
    pieces = []
    descriptor = pipe.fileno()

    def read() -> None:
        if piece := os.read(descriptor, READ_BYTES):
            pieces.append(piece)
        else:
            loop.remove_reader(descriptor)
            whole.set_result(b"".join(pieces))

    with pipe:
        loop.add_reader(descriptor, read)
        try:
            yield whole
        finally:
            loop.remove_reader(descriptor)


async def _wait_for_exit(process: subprocess.Popen[bytes]) -> None:
    while process.poll() is None:  # noqa: ASYNC110 - it is killed or has closed its output, so this is brief
        await asyncio.sleep(POLL_S)


def _kill_group(group: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(group, signal.SIGKILL)


def _checked(argv: Sequence[str], code: int | None, output: bytes, errors: bytes) -> str:
    """Return a program's decoded output. Raises CalledProcessError if its exit code is not 0."""
    if code:
        raise subprocess.CalledProcessError(code, argv, stderr=errors.decode(errors="replace"))
    return output.decode(errors="replace")
