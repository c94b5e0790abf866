"""The credential of the task in which this process runs. Its agent renews it when the secret is rotated."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

from raftos.security import keys

REREAD_S = 1.0
NO_TASK_TOKEN = 'this task has no token; submit it with `--access user`, or access="user" in Python and TOML'  # noqa: S105


class TaskToken:
    def __init__(self, credential: keys.Credential, file: Path) -> None:
        self._credential = credential
        self._file = file
        self._due_s = 0.0

    def current(self) -> keys.Credential:
        """Return the latest renewed credential, so that the members see that this program follows."""
        if (now_s := time.monotonic()) >= self._due_s:
            self._due_s = now_s + REREAD_S
            with suppress(OSError, ValueError):
                self._credential = keys.read(self._file.read_text("ascii")) or self._credential
        return self._credential


def own_task_token(token: str) -> TaskToken | None:
    """Return the renewable credential if this process's task started with `token`, or else None."""
    credential = keys.read(token)
    if credential is None or keys.task_in(credential) is None:
        return None
    from raftos.launcher.layout import ACCESS_VARIABLE, renewed_token_file

    file = renewed_token_file(ACCESS_VARIABLE)
    return TaskToken(credential, Path(file)) if file and token == os.environ.get(ACCESS_VARIABLE) else None


def is_task_without_token() -> bool:
    """Whether this process runs in a task that was submitted without `--access`."""
    return bool(os.environ.get("RAFTOS_TASK_ID")) and not os.environ.get("RAFTOS_TOKEN")
