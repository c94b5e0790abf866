"""Shared locks on directories, which systemd-tmpfiles then skips when it cleans /var/tmp."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Sequence
from contextlib import ExitStack, suppress


class DirectoryLocks:
    def __init__(self, paths: Sequence[str] = ()) -> None:
        self.paths = paths
        self._descriptors: dict[str, int] = {}

    def acquire(self) -> None:
        """Lock the directories that exist by now. One that cannot be locked is tried at the next call."""
        for path in self.paths - self._descriptors.keys():
            with suppress(OSError), ExitStack() as on_failure:
                descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
                on_failure.callback(os.close, descriptor)
                fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
                self._descriptors[path] = descriptor
                on_failure.pop_all()

    def add(self, path: str) -> bool:
        """Lock one more directory. Returns whether it is new, or has replaced a deleted one."""
        if path in self._descriptors:
            if os.fstat(self._descriptors[path]).st_nlink:
                return False
            os.close(self._descriptors.pop(path))
        if path not in self.paths:
            self.paths = [*self.paths, path]
        self.acquire()
        return True

    def release(self) -> None:
        while self._descriptors:
            _, descriptor = self._descriptors.popitem()
            os.close(descriptor)
