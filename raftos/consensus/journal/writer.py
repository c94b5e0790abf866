"""Writes, syncs and deletes journal segments, on the disk thread.

Files are extended sparsely ahead of their records, 1 MiB at a time. A sync then rarely has to commit a new
file size, which makes small writes a third faster (`bench/consensus/journal.py`) and does not affect large
ones. The trailing zeros are part of the format; see `records.py`.

Compacted segments are deleted oldest first, with a directory sync after each. The remaining segments are thus
always consecutive; recovery would treat a gap as corruption.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftos.consensus.journal.errors import DiskFull, JournalFailed
from raftos.consensus.journal.records import segment_name
from raftos.consensus.journal.storage import Storage

GROWTH_BYTES: Final = 1 << 20
"""The step by which a segment is extended, so that few syncs have to commit a new file size."""

_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})


class Write(NamedTuple):
    """A batch of encoded records and its file position. An offset of 0 starts a new segment."""

    segment: int
    offset: int
    data: bytes
    position: int
    """The number of changes made to the journal since it was opened, up to and including this write."""
    last_index: int
    term: int
    vote: str | None


class Writer:
    """Performs the journal's disk writes. Not thread-safe; caches the current segment's name and size."""

    def __init__(self, storage: Storage, growth_bytes: int) -> None:
        self._storage = storage
        self._growth_bytes = growth_bytes
        self._name = ""
        self._size_bytes = 0
        self._failure: JournalFailed | None = None

    def write(self, write: Write) -> None:
        """Write and sync `write`.

        Raises DiskFull (nothing counts as written; retry the same `write`) and JournalFailed (durability is
        unknown; every later call raises it again).
        """
        if self._failure:
            raise self._failure
        try:
            self._put(write)
        except OSError as error:
            if error.errno in _FULL:
                raise DiskFull(
                    f"the journal cannot be written: {error.strerror}; free some space on its disk, and "
                    "this member resumes automatically"
                ) from error
            raise self._fail("written", error) from error
        try:
            self._sync(write)
        except OSError as error:
            raise self._fail("synced", error) from error

    def remove(self, names: Sequence[str]) -> None:
        """Delete the files durably, in order. Missing files are ignored.

        Raises DiskFull, since some file systems need space to delete: retry the same names later, and
        continue writing meanwhile. Raises JournalFailed as `write` does.
        """
        if self._failure:
            raise self._failure
        for name in names:
            try:
                self._remove(name)
            except OSError as error:
                if error.errno in _FULL:
                    raise DiskFull(
                        f"the journal's file {name} cannot be removed: {error.strerror}"
                    ) from error
                raise self._fail("trimmed", error) from error
            try:
                self._storage.sync_directory()
            except OSError as error:
                raise self._fail("synced", error) from error

    def _remove(self, name: str) -> None:
        with suppress(FileNotFoundError):
            self._storage.remove(name)

    def _put(self, write: Write) -> None:
        """Write the records to their segment, extending the file if necessary, without a sync."""
        name = segment_name(write.segment)
        if name != self._name:
            self._switch_segment(name, is_new=write.offset == 0)
        end = write.offset + len(write.data)
        if end > self._size_bytes:
            steps = (end + self._growth_bytes - 1) // self._growth_bytes  # Rounded up.
            grown_bytes = steps * self._growth_bytes
            self._storage.truncate(name, grown_bytes)
            self._size_bytes = grown_bytes
        self._storage.write(name, write.offset, write.data)

    def _switch_segment(self, name: str, *, is_new: bool) -> None:
        if is_new:
            self._storage.create(name)
        self._size_bytes = self._storage.size(name)
        self._name = name

    def _sync(self, write: Write) -> None:
        self._storage.sync(segment_name(write.segment))
        if write.offset == 0:
            self._storage.sync_directory()

    def _fail(self, what: str, error: OSError) -> JournalFailed:
        """Record a fatal I/O error, so that every later call raises it, and return it."""
        self._failure = JournalFailed(f"the journal cannot be {what}: {error}")
        return self._failure
