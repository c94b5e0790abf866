"""Runs the host's programs for the agent. One that times out is killed with its process group.

Both functions return the program's stdout, and raise OSError or SubprocessError.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

KILL_TIMEOUT_S = 5.0
_OPTIONS: dict[str, Any] = {
    "stdin": subprocess.DEVNULL,
    "stdout": subprocess.PIPE,
    "stderr": subprocess.PIPE,
    "start_new_session": True,
}


def run_blocking(argv: Sequence[str], timeout_s: float, **options: Any) -> str:
    with subprocess.Popen(argv, **_OPTIONS, **options) as process:
        try:
            output, errors = process.communicate(timeout=timeout_s)
        except BaseException:
            _kill_group(process.pid)
            raise
    return _checked(argv, process.returncode, output, errors)


async def run(argv: Sequence[str], timeout_s: float, **options: Any) -> str:
    """Cancelling this kills the program too."""
    starting = asyncio.create_task(asyncio.create_subprocess_exec(argv[0], *argv[1:], **_OPTIONS, **options))
    try:
        async with asyncio.timeout(timeout_s):
            process = await asyncio.shield(starting)  # A cancelled start would kill only the first process.
            output, errors = await process.communicate()
    except (TimeoutError, asyncio.CancelledError):
        with suppress(OSError):
            process = await starting
            _kill_group(process.pid)
            async with asyncio.timeout(KILL_TIMEOUT_S):
                await process.communicate()
        raise
    return _checked(argv, process.returncode, output, errors)


def _kill_group(group: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(group, signal.SIGKILL)


def _checked(argv: Sequence[str], code: int | None, output: bytes, errors: bytes) -> str:
    if code:
        raise subprocess.CalledProcessError(code, argv, stderr=errors.decode(errors="replace"))
    return output.decode(errors="replace")
