"""A link in /tmp that shortens the `TMPDIR` of tasks, because programs create Unix sockets there.

The link names the parent of all those directories, so their files stay on the node's own disk. Its name is
random, so that no other user can take it first.
"""

from __future__ import annotations

import os
import secrets
import stat
from contextlib import suppress

MAX_TMPDIR_BYTES = 60
"""A socket's path has at most 107 bytes. Python's multiprocessing appends 32, and Chromium 46."""
REFRESH_S = 3_600.0
"""Cleaners of /tmp delete what has not changed for days."""
_TMP = "/tmp"  # noqa: S108 - the daemon's own TMPDIR may be long too


class TmpLink:
    def __init__(self, place: str = _TMP) -> None:
        self._place = place
        self._path: str | None = None
        self._refreshed_s = 0.0

    def shorten(self, directory: str) -> str:
        """Return a path to a task's directory that leaves room for a socket, if /tmp can hold the link."""
        if len(os.fsencode(directory)) <= MAX_TMPDIR_BYTES:
            return directory
        parent, name = os.path.split(directory)
        if not self._leads_to(parent):
            try:
                self._path = self._create(parent)
            except OSError:  # Most tasks create no socket, and must still run.
                return directory
        return f"{self._path}/{name}"

    def refresh(self, now_s: float) -> None:
        """Update the link's times, so that it outlasts the cleaners of /tmp."""
        if self._path is None or now_s < self._refreshed_s + REFRESH_S:
            return
        self._refreshed_s = now_s
        with suppress(OSError):  # If it was deleted, the next task gets a new one.
            os.utime(self._path, follow_symlinks=False)

    def remove(self) -> None:
        """Delete the link. Call this when no task runs."""
        if self._path is not None:
            with suppress(OSError):  # It was deleted already.
                os.unlink(self._path)
            self._path = None

    def _create(self, parent: str) -> str:
        """Create a link that no other user can replace. Raises OSError."""
        mode = os.stat(self._place).st_mode
        if mode & (stat.S_IWGRP | stat.S_IWOTH) and not mode & stat.S_ISVTX:
            raise PermissionError(f"another user can rename the entries of {self._place}")
        path = f"{self._place}/raftos-{secrets.token_hex(6)}"
        os.symlink(parent, path)
        return path

    def _leads_to(self, parent: str) -> bool:
        """Whether the link still exists, and no other user has replaced it."""
        if self._path is None:
            return False
        try:
            return os.lstat(self._path).st_uid == os.geteuid() and os.readlink(self._path) == parent
        except OSError:
            return False
