"""Detects a local file that changes while it is read, so that an upload never stores a mix of versions.

File times only decide whether to read the file a second time; its contents decide the result. So a file that
is renamed, touched or appended to during the upload is accepted.
"""

from __future__ import annotations

import os
import stat
import time
from io import BufferedRandom, BufferedReader, FileIO

from blake3 import blake3

from raftos.errors import RaftosError

RECENT_NS = 10**9
"""A file this new can change unnoticed: file times are coarse, and a write sets them only at its start."""
BLOCK_BYTES = 1 << 20

DiskFile = FileIO | BufferedReader | BufferedRandom


class ChangeGuard:
    """Watches one file from its current position on. Create it before the first read."""

    def __init__(self, file: DiskFile, status: os.stat_result) -> None:
        self._file = file
        self._status = status
        self._start = file.tell()
        self._is_recent = time.time_ns() - max(status.st_mtime_ns, status.st_ctime_ns) < RECENT_NS
        self._chunks: list[tuple[int, bytes]] = []

    def add(self, size_bytes: int, digest: bytes) -> None:
        """Record the size and BLAKE3 hash of the next chunk that was read."""
        self._chunks.append((size_bytes, digest))

    def verify(self) -> None:
        """Raise RaftosError unless the file still has the chunks that were read. Blocks; raises OSError."""
        before = self._status
        now = os.fstat(self._file.fileno())
        if not self._is_recent and _signature(now) == _signature(before):
            return
        if now.st_size < before.st_size or not self._has_same_chunks():
            name = getattr(self._file, "name", None)
            shown = repr(os.fspath(name)) if isinstance(name, str | os.PathLike) else "the input file"
            raise RaftosError(f"{shown} changed during the upload and was not stored; upload it again")

    def _has_same_chunks(self) -> bool:
        self._file.seek(self._start)
        return all(self._hash(size_bytes) == digest for size_bytes, digest in self._chunks)

    def _hash(self, size_bytes: int) -> bytes:
        """Read the next `size_bytes` of the file, and return their BLAKE3 hash."""
        digest = blake3()
        while size_bytes and (block := self._file.read(min(size_bytes, BLOCK_BYTES))):
            digest.update(block)
            size_bytes -= len(block)
        return digest.digest()


def guard_for(file: object) -> ChangeGuard | None:
    """Return a guard for a regular file on disk.

    None for a pipe, a decompressor, a file of /proc or anything else that cannot be read twice.
    """
    if not (isinstance(file, DiskFile) and isinstance(getattr(file, "raw", file), FileIO)):
        return None
    status = os.fstat(file.fileno())
    return ChangeGuard(file, status) if stat.S_ISREG(status.st_mode) and status.st_size else None


def _signature(status: os.stat_result) -> tuple[int, int, int]:
    """Return the size and times, which change when a file is written."""
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns
