"""Runs offline operations on a daemon's files in a subprocess: `python -m raftos ...`.

This keeps the journal and snapshot code out of the CLI, which must start quickly.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import click
import msgspec

from raftos.errors import BY_CODE, Fault, RaftosError, StartupError

_FOR_CODE = {kind.exit_code: kind for kind in reversed(BY_CODE.values()) if kind is not RaftosError}
_FOR_CODE[1] = StartupError


def run_offline(*arguments: str | Path, asks: bool = False) -> dict[str, Any]:
    """Run `python -m raftos` and return its JSON output, even if it exits with an error.

    Without output, raises RaftosError with the process's error message. With `asks`, the process inherits
    stdin and stderr so that it can prompt the user.
    """
    process = subprocess.run(
        [sys.executable, "-m", "raftos", *map(str, arguments)],
        check=False,
        stdin=None if asks else subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=None if asks else subprocess.PIPE,
    )
    if process.stdout:
        value: dict[str, Any] = msgspec.json.decode(process.stdout)
        return value
    if asks:
        raise click.exceptions.Exit(process.returncode)  # The subprocess has already printed the error.
    raise _failure(process.returncode, (process.stderr or b"").decode(errors="replace").strip())


def _failure(code: int, stderr: str) -> RaftosError:
    """Convert the subprocess's exit code and stderr to the matching error."""
    lines = stderr.splitlines()
    if lines and lines[-1].startswith("raftos: "):
        return _FOR_CODE.get(code, StartupError)(lines[-1].removeprefix("raftos: "))
    return Fault(f"python -m raftos exited with {code}: {lines[-1] if lines else 'no output'}")
