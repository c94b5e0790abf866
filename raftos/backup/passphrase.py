"""Reads the passphrase of a backup target."""

from __future__ import annotations

import os
import sys

from raftos.common.textinput import MAX_SECRET_BYTES, read_text
from raftos.errors import InvalidInput

PASSPHRASE = "RAFTOS_BACKUP_PASSPHRASE"  # noqa: S105 - the name of a variable


def read_passphrase(file: str | None) -> str | None:
    """Read the passphrase from a file (`-` is stdin), or else the environment. Raises InvalidInput."""
    if file is not None:
        text = read_text(sys.stdin.buffer if file == "-" else file, MAX_SECRET_BYTES)
    elif PASSPHRASE in os.environ:
        text = os.environ[PASSPHRASE]
    else:
        return None
    lines = [line for line in text.replace("\r", "\n").split("\n") if line.strip()]
    if len(lines) != 1:
        raise InvalidInput(f"{file or PASSPHRASE} must hold the passphrase on one line; it has {len(lines)}")
    return lines[0]
