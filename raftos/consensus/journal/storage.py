"""The `Storage` interface to a flat directory, used by the journal and snapshots, and its implementation.

The interface is small so that the simulation can replace the disk and drop unsynced data. Files are not
memory-mapped, because on a full disk a mapping raises SIGBUS, whereas a write returns ENOSPC.

`FileStorage` is used by the event loop (reading old entries) and by the disk thread. A lock guards the table
of descriptors; reads and writes use explicit offsets and need none. A file must not be removed or replaced
while another thread reads it.
"""

from __future__ import annotations

import os
import threading
from pathlib import Path
from typing import Protocol

from raftos.common.durable import sync_folder


class Storage(Protocol):
    """A flat directory of files. Every method may raise `OSError`; sizes and offsets are in bytes."""

    def names(self) -> list[str]:
        """Return the names of all files, in no particular order."""

    def size(self, name: str) -> int:
        """Return the current size of a file, in bytes."""

    def read(self, name: str, offset: int, size: int) -> bytes:
        """Read `size` bytes at `offset`, or fewer at the end of the file."""

    def create(self, name: str) -> None:
        """Create an empty file, truncating any existing file of that name."""

    def write(self, name: str, offset: int, data: bytes) -> None:
        """Write all of `data`, growing the file where needed. After an error any prefix may be written."""

    def sync(self, name: str) -> None:
        """Make the content and size of a file durable."""

    def truncate(self, name: str, size: int) -> None:
        """Shrink a file to `size`, or extend it sparsely with zeros."""

    def remove(self, name: str) -> None:
        """Remove a file."""

    def rename(self, old: str, new: str) -> None:
        """Rename a file atomically, replacing any file named `new`. Durable after `sync_directory`."""

    def sync_directory(self) -> None:
        """Make created, renamed and removed names durable."""

    def close(self) -> None:
        """Close all open files."""


class FileStorage:
    """`Storage` in a local directory, which is created if missing. Its parent must exist."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._lock = threading.Lock()
        self._descriptors: dict[str, int] = {}
        folder.mkdir(mode=0o700, exist_ok=True)
        # Sync the parent directory, or a power failure could lose the new directory and the Raft votes in it.
        sync_folder(folder.parent)

    def names(self) -> list[str]:
        return [path.name for path in self._folder.iterdir()]

    def size(self, name: str) -> int:
        return os.fstat(self._descriptor(name)).st_size

    def read(self, name: str, offset: int, size: int) -> bytes:
        return os.pread(self._descriptor(name), size, offset)

    def create(self, name: str) -> None:
        os.ftruncate(self._descriptor(name, os.O_CREAT), 0)

    def write(self, name: str, offset: int, data: bytes) -> None:
        descriptor = self._descriptor(name)
        written = os.pwrite(descriptor, data, offset)
        while written < len(data):
            # A nearly full disk first accepts a short write, and only then returns ENOSPC.
            written += os.pwrite(descriptor, memoryview(data)[written:], offset + written)

    def sync(self, name: str) -> None:
        os.fdatasync(self._descriptor(name))

    def truncate(self, name: str, size: int) -> None:
        os.ftruncate(self._descriptor(name), size)

    def remove(self, name: str) -> None:
        with self._lock:
            descriptor = self._descriptors.pop(name, None)
        if descriptor is not None:
            os.close(descriptor)
        (self._folder / name).unlink()

    def rename(self, old: str, new: str) -> None:
        with self._lock:
            (self._folder / old).rename(self._folder / new)
            replaced = self._descriptors.pop(new, None)
            if old in self._descriptors:
                self._descriptors[new] = self._descriptors.pop(old)
        if replaced is not None:
            os.close(replaced)

    def sync_directory(self) -> None:
        sync_folder(self._folder)

    def close(self) -> None:
        with self._lock:
            for descriptor in self._descriptors.values():
                os.close(descriptor)
            self._descriptors.clear()

    def _descriptor(self, name: str, flags: int = 0) -> int:
        """Return the cached descriptor of a file, opening it on first use."""
        with self._lock:
            if name not in self._descriptors:
                self._descriptors[name] = _open(self._folder / name, flags)
            return self._descriptors[name]


def _open(path: Path, flags: int) -> int:
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC | flags, 0o600)
    # A failed sync leaves cached pages that are marked clean but are not on disk. Dropping them makes a
    # restarted member read the disk's real contents.
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    return descriptor
