"""The file of `RAFTOS_TOKEN_FILE`, which may be rewritten at any time."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from raftos.common.textinput import MAX_SECRET_BYTES, read_text
from raftos.errors import InvalidInput
from raftos.security import keys

REPLACEMENT_WAIT_S = 5.0
"""Without an overlap, a secret is rejected shortly before its successor can be in the file."""
WRITE_WAIT_S = 3.0
POLL_S = 0.05

_JWT = re.compile(r"[\w-]+\.[\w-]+\.[\w-]{86}", re.ASCII)


def read_token(path: str) -> str:
    """Return the token in a file; empty if the file is missing, unreadable or incomplete."""
    with suppress(OSError, InvalidInput):
        token = read_text(path, MAX_SECRET_BYTES).strip()
        if keys.read(token) or _JWT.fullmatch(token):
            return token
    return ""


def read_when_written(path: str) -> str:
    """Read a file, and wait briefly for a token that is being written. Raises OSError, InvalidInput."""
    deadline = time.monotonic() + WRITE_WAIT_S
    while True:
        text = read_text(path, MAX_SECRET_BYTES).strip()
        is_partial = ("raftos_".startswith(text) or text.startswith("raftos_")) and not keys.read(text)
        if not (is_partial and _was_just_written(Path(path)) and time.monotonic() < deadline):
            return text
        time.sleep(POLL_S)


def _was_just_written(file: Path) -> bool:
    return file.is_file() and time.time() - file.stat().st_mtime < WRITE_WAIT_S


class TokenFile:
    """A client's token, which is read again when the cluster rejects it. `on_rejected` is called first."""

    def __init__(self, path: str, token: str, on_rejected: Callable[[], None] | None = None) -> None:
        self.token = token
        self._path = path
        self._on_rejected = on_rejected
        self._wait_until: float | None = None

    def reread(self, *, has_worked: bool) -> bool:
        """Read the file again after `token` was rejected, and return whether a retry may succeed."""
        if self._on_rejected:
            self._on_rejected()
        found = read_token(self._path)
        if found == self.token:
            return self._awaits_replacement() and has_worked
        if not found and not os.access(self._path, os.R_OK):
            return self._awaits_replacement()
        if found:
            self.token = found
            self._wait_until = None
        return True

    def _awaits_replacement(self) -> bool:
        """Start the wait for a new token if necessary, and return whether it has time left."""
        self._wait_until = self._wait_until or time.monotonic() + REPLACEMENT_WAIT_S
        return time.monotonic() < self._wait_until
