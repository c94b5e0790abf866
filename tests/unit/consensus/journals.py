"""Small journals for tests, filled and flushed in one thread."""

from __future__ import annotations

from raftos.consensus.journal import Journal, JournalIdentity, Storage, Write
from tests.unit.consensus.forgetful import ForgetfulStorage

IDENTITY = JournalIdentity("cluster-1", "member-1")
TWO_ENTRIES_BYTES = 250
"""A segment size that two entries of 50 bytes fill."""


def open_journal(storage: Storage, segment_bytes: int = 1 << 20, cache_bytes: int = 1 << 20) -> Journal:
    return Journal.open(storage, IDENTITY, segment_bytes=segment_bytes, cache_bytes=cache_bytes)


def flush(journal: Journal) -> Write:
    """Write and sync the buffered records, and return the `Write`."""
    write = journal.take()
    assert write is not None
    journal.writer.write(write)
    journal.finish(write)
    return write


def fill(journal: Journal, count: int, payload: bytes = b"x" * 50, term: int = 1) -> None:
    """Append entries, each in a write of its own."""
    for _ in range(count):
        journal.append(payload, journal.last_index + 1, term)
        flush(journal)


def remove(journal: Journal) -> list[str]:
    """Delete the compacted segments, and return their names."""
    names = journal.take_removals()
    journal.writer.remove(names)
    return names


def segments(storage: ForgetfulStorage) -> list[int]:
    """The numbers of the segments on the disk."""
    return sorted(int(name.removesuffix(".log")) for name in storage.files)
