"""Local copies of the files that a mount writes.

A mount has one directory, which it locks. `N.data` is a copy, and `N.path` exists while that copy has data
that the cluster lacks, and names its path there. Such a pair is never deleted automatically.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import sys
import tempfile
from contextlib import suppress
from io import FileIO
from itertools import count
from pathlib import Path

assert sys.platform == "linux"

PREFIX = "mount-"


class Buffer:
    """Methods raise OSError."""

    def __init__(self, file: Path) -> None:
        self.file = FileIO(file, "x+")
        self._data, self._marker = file, file.with_suffix(".path")
        self._unsent: str | None = None

    @property
    def is_unsent(self) -> bool:
        return self._unsent is not None

    def mark_unsent(self, path: str) -> None:
        if path != self._unsent:
            self._marker.write_text(path, "utf-8")
            self._unsent = path

    def mark_sent(self) -> None:
        self._marker.unlink(missing_ok=True)
        self._unsent = None

    def write(self, data: bytes | memoryview, at: int) -> int:
        return os.pwrite(self.file.fileno(), data, at)

    def append(self, data: memoryview) -> None:
        while data:
            data = data[self.file.write(data) :]

    def close(self) -> None:
        if self.is_unsent:
            with suppress(OSError):
                os.fsync(self.file.fileno())
        self.file.close()
        if not self.is_unsent:
            self.mark_sent()
            self._data.unlink()


class BufferDirectory:
    def __init__(self, parent: Path) -> None:
        parent.mkdir(0o700, parents=True, exist_ok=True)
        self.path = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent))
        self._lock = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        fcntl.flock(self._lock, fcntl.LOCK_EX)
        self._numbers = count(1)

    def create(self) -> Buffer:
        return Buffer(self.path / f"{next(self._numbers)}.data")

    def close(self) -> dict[Path, str]:
        """Return the unsent files. Without any, delete the directory."""
        if not (found := _unsent_in(self.path)):
            shutil.rmtree(self.path)
        os.close(self._lock)
        return found


def _unsent_in(directory: Path) -> dict[Path, str]:
    pairs = ((marker.with_suffix(".data"), marker) for marker in sorted(directory.glob("*.path")))
    return {data: marker.read_text("utf-8") for data, marker in pairs if data.exists()}


def left_unsent(parent: Path) -> dict[Path, str]:
    """The unsent files of the mounts that have ended, each with its path in the cluster."""
    found: dict[Path, str] = {}
    for directory in sorted(parent.glob(f"{PREFIX}*")):
        with suppress(OSError):
            lock = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                unsent = _unsent_in(directory)
                found |= unsent
                for data in set(directory.glob("*.data")) - unsent.keys():
                    data.unlink()
            finally:
                os.close(lock)
    return found
