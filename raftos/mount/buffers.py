"""Local copies of the files that a mount writes.

A mount has one directory, which it locks. `N.data` is a copy, and `N.path` exists while that copy has data
that the cluster lacks, and names its path there. Such a pair is never deleted automatically. The disk
cache shares the directory, and gives up its space when a write fails.
"""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from io import FileIO
from itertools import count
from pathlib import Path
from typing import TypeVar

assert sys.platform == "linux"

PREFIX = "mount-"
CACHED = ".cached"
_OWN_NAME = re.compile(r"[0-9]+\.data|[0-9a-f]+\.cached")

Value = TypeVar("Value")


class Buffer:
    """Methods raise OSError."""

    def __init__(self, file: Path, make_room: Callable[[], None]) -> None:
        self._make_room = make_room
        self.file = self._with_room(lambda: FileIO(file, "x+"))
        self._data = file
        self._marker = file.with_suffix(".path")
        self._unsent: str | None = None

    def _with_room(self, write: Callable[[], Value]) -> Value:
        with suppress(OSError):
            return write()
        self._make_room()
        return write()

    @property
    def is_unsent(self) -> bool:
        return self._unsent is not None

    def mark_unsent(self, path: str) -> None:
        if path != self._unsent:
            self._with_room(lambda: self._marker.write_text(path, "utf-8"))
            self._unsent = path

    def mark_sent(self) -> None:
        self._marker.unlink(missing_ok=True)
        self._unsent = None

    def read(self, at: int, size_bytes: int) -> bytes:
        return os.pread(self.file.fileno(), size_bytes, at)

    def write(self, data: bytes | memoryview, at: int) -> int:
        count = self._with_room(lambda: os.pwrite(self.file.fileno(), data, at))
        if count < len(data):
            with suppress(OSError):
                return count + self.write(data[count:], at + count)
        return count

    def write_all(self, data: bytes, at: int) -> None:
        if (count := self.write(data, at)) < len(data):
            self.write_all(data[count:], at + count)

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
        self.make_room: Callable[[], None] = lambda: None

    def create(self) -> Buffer:
        return Buffer(self.path / f"{next(self._numbers)}.data", self.make_room)

    def close(self) -> dict[Path, str]:
        """Return the unsent files. Without any, delete the directory."""
        self.make_room()
        if not (found := _unsent_in(self.path)):
            shutil.rmtree(self.path)
        os.close(self._lock)
        return found


def _unsent_in(directory: Path) -> dict[Path, str]:
    """Raises OSError. `glob` would hide a failed listing, and the callers delete all other files."""
    markers = sorted(each for each in directory.iterdir() if each.suffix == ".path")
    pairs = ((marker.with_suffix(".data"), marker) for marker in markers)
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
                for data in {*directory.glob("*.data"), *directory.glob(f"*{CACHED}")} - unsent.keys():
                    if _OWN_NAME.fullmatch(data.name):
                        data.unlink()
            finally:
                os.close(lock)
    return found
