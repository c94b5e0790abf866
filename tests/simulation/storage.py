"""A simulated disk on which a crash loses unsynced writes.

Writes become durable in order, so a crash keeps a prefix of the unsynced ones, cut at any byte, as for an
append-only file on an ordered journalling file system. Likewise it keeps a prefix of the creations, renames
and deletions since the last directory sync. Syncing a new file also makes its name durable.

An fsync may fail. As on Linux, the dirty pages are then marked clean: they read back correctly until a crash,
but no later fsync makes them durable.
"""

from __future__ import annotations

import copy
import errno
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from random import Random


@dataclass(eq=False)
class _File:
    """One file: `data` is what reads return, and `durable` what survives a crash."""

    data: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)


Folder = dict[str, _File]
Change = Callable[[Folder], object]


class SimulatedStorage:
    """Implements `raftos.consensus.journal.Storage` in memory."""

    def __init__(self) -> None:
        self._files: Folder = {}
        self._durable: Folder = {}
        self._unsynced: list[tuple[_File, int, bytes]] = []
        self._changes: list[Change] = []
        """The directory operations since the last directory sync, in order."""
        self._powered = True
        self._failing: Random | None = None
        self.notices_failure = True
        """Whether a failed fsync raises an error."""
        self.is_synced = True
        """Whether syncs have any effect."""

    # Fault injection.

    @property
    def is_empty(self) -> bool:
        return not any(file.durable for file in self._durable.values())

    def copy(self) -> SimulatedStorage:
        return copy.deepcopy(self)

    def crash(self, random: Random) -> None:
        """Lose the unsynced writes and directory operations, except for a random prefix."""
        self.mend()
        unsynced, self._unsynced = self._unsynced, []
        _persist(unsynced, random.randrange(_size(unsynced) + 1))
        changes, self._changes = self._changes, []
        survived = random.randrange(len(changes) + 1) if changes else 0
        for change in changes[:survived]:
            change(self._durable)
        self._files = dict(self._durable)
        for file in self._files.values():
            file.data = bytearray(file.durable)

    def drop_clean_pages(self) -> None:
        """Forget what a failed fsync left in the page cache, as `FileStorage` does when it opens a file."""
        for file in set(self._files.values()) - {file for file, _, _ in self._unsynced}:
            file.data = bytearray(file.durable)

    @contextmanager
    def without_power(self) -> Iterator[None]:
        """Ignore syncs during the block, as if the host stopped before they completed."""
        self._powered = False
        yield
        self._powered = True

    def fail_next_sync(self, random: Random) -> None:
        self._failing = random

    def mend(self) -> None:
        self._failing = None

    def flip_bit(self, random: Random) -> tuple[str, int]:
        """Flip one durable bit, and return its file and offset. The disk must not be in use."""
        names = sorted(self._durable)
        (name,) = random.choices(names, [len(self._durable[name].durable) for name in names])
        file = self._durable[name]
        used = len(file.durable.rstrip(b"\0"))
        offset = random.randrange(max(1, used) if random.random() < 0.95 else len(file.durable))
        file.durable[offset] ^= 1 << random.randrange(8)
        file.data = bytearray(file.durable)
        return name, offset

    # The `Storage` protocol.

    def names(self) -> list[str]:
        return sorted(self._files)

    def size(self, name: str) -> int:
        return len(self._files[name].data)

    def read(self, name: str, offset: int, size: int) -> bytes:
        return bytes(self._files[name].data[offset : offset + size])

    def create(self, name: str) -> None:
        file = self._files[name] = _File()
        self._changes.append(lambda folder: folder.__setitem__(name, file))

    def write(self, name: str, offset: int, data: bytes) -> None:
        file = self._files[name]
        _put(file.data, offset, data)
        self._unsynced.append((file, offset, bytes(data)))

    def truncate(self, name: str, size: int) -> None:
        _resize(self._files[name].data, size)
        if self._sync(name):
            _resize(self._files[name].durable, size)

    def sync(self, name: str) -> None:
        self._sync(name)

    def _sync(self, name: str) -> bool:
        """Sync a file; return False if syncs are being ignored. Raises OSError for an injected failure."""
        if not (self._powered and self.is_synced):
            return False
        file = self._files[name]
        if file not in self._durable.values():
            self._persist_names()
        own = [write for write in self._unsynced if write[0] is file]
        self._unsynced = [write for write in self._unsynced if write[0] is not file]
        failing, self._failing = self._failing, None
        _persist(own, failing.randrange(_size(own) + 1) if failing else _size(own))
        if failing and self.notices_failure:
            raise OSError(errno.EIO, "Input/output error")
        return True

    def remove(self, name: str) -> None:
        if self._files.pop(name, None) is not None:
            self._changes.append(lambda folder: folder.pop(name, None))

    def rename(self, old: str, new: str) -> None:
        file = self._files[new] = self._files.pop(old)

        def change(folder: Folder) -> None:
            folder.pop(old, None)
            folder[new] = file

        self._changes.append(change)

    def sync_directory(self) -> None:
        if self._powered and self.is_synced:
            self._persist_names()

    def close(self) -> None:
        pass

    def _persist_names(self) -> None:
        """Make all directory operations durable."""
        self._changes.clear()
        self._durable = dict(self._files)


def _persist(writes: list[tuple[_File, int, bytes]], keep: int) -> None:
    """Make the first `keep` bytes of these writes durable."""
    for file, offset, data in writes:
        _put(file.durable, offset, data[:keep])
        keep -= len(data[:keep])


def _size(writes: list[tuple[_File, int, bytes]]) -> int:
    return sum(len(data) for _, _, data in writes)


def _resize(file: bytearray, size: int) -> None:
    """Truncate a file, or extend it with zeros."""
    del file[size:]
    file.extend(bytes(size - len(file)))


def _put(file: bytearray, offset: int, data: bytes) -> None:
    if len(file) < offset:
        _resize(file, offset)
    file[offset : offset + len(data)] = data
