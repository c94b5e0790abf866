"""Proves that the bytes which were read from a live file are those that it had when it was listed.

A file that has grown may also have been overwritten, as a database is, even before its first read. So it
counts as appended to only if it still begins with a **witness**: its bytes from before the listing.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from typing import NamedTuple

from raftos.launcher.api import BLOCK_BYTES
from raftos.launcher.snapshot import BusyError, Snapshot, data_ranges


class NeedsWitnessError(BusyError):
    """A file has changed since its listing. It has a witness now, so a new listing can succeed."""


class _Witness(NamedTuple):
    size_bytes: int
    digest: bytes


class Witnesses:
    """The witnesses of one call, by inode. Its methods raise BusyError, OSError."""

    def __init__(self) -> None:
        self._by_inode: dict[tuple[int, int], _Witness] = {}

    def require_appended(self, name: str, descriptor: int, snapshot: Snapshot) -> None:
        """Raise unless a file that has changed since its listing has only been appended to."""
        listed = snapshot.stats[name]
        witness = self._by_inode.get((listed.st_dev, listed.st_ino))
        if witness is None:
            self._take_all(snapshot)
            raise NeedsWitnessError(name)
        if witness != _witness_of(descriptor, witness.size_bytes):
            raise BusyError(name)

    def _take_all(self, snapshot: Snapshot) -> None:
        """Take a witness of every changed file, so that many logs cost only one more listing."""
        for name, path in snapshot.contents.items():
            with path.open("rb", buffering=0) as file:
                now = os.fstat(file.fileno())
                inode = (now.st_dev, now.st_ino)
                if has_changed(snapshot.stats[name], now) and inode not in self._by_inode:
                    self._by_inode[inode] = _witness_of(file.fileno(), now.st_size)


def has_changed(listed: os.stat_result, now: os.stat_result) -> bool:
    """Ignores the ctime, which also changes when a held file is renamed or replaced."""
    return (now.st_size, now.st_mtime_ns) != (listed.st_size, listed.st_mtime_ns)


def _witness_of(descriptor: int, size_bytes: int) -> _Witness:
    digest = hashlib.sha256()
    for offset, block in read_blocks(descriptor, size_bytes, BLOCK_BYTES):
        digest.update(b"%d %d " % (offset, len(block)))
        digest.update(block)
    return _Witness(size_bytes, digest.digest())


def read_blocks(descriptor: int, size_bytes: int, block_bytes: int) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and bytes of a file's blocks, without the zeros at either end of each."""
    end = 0
    for start, range_end in data_ranges(descriptor, 0, size_bytes):
        for offset in range(max(end, start - start % block_bytes), range_end, block_bytes):
            end = min(offset + block_bytes, size_bytes)
            leading = os.pread(descriptor, end - offset, offset).rstrip(b"\0")
            if block := leading.lstrip(b"\0"):
                yield offset + len(leading) - len(block), block
