"""The write-ahead log: Raft entries and the hard state (term and vote) in one append-only stream.

Because there is one stream, one `fdatasync` makes all changes since the last sync durable, in order.

    event loop                                disk thread
    append, truncate_from, set_hard_state
      (in memory, visible immediately)
    write = journal.take()            ---->   journal.writer.write(write)     pwrite, fdatasync
    journal.finish(write)             <----
      (advances synced_index, synced_term ...)

The two threads share only the immutable `Write`, which includes its file position. After `DiskFull` the
caller can therefore retry the same `Write`. A failed sync (`JournalFailed`) is never retried, because the
kernel may have dropped the dirty pages; the process must stop.

Snapshots bound the journal's size: `trim` compacts the prefix that a snapshot covers, and `install` resets
the log to a received snapshot. The disk thread deletes compacted files (`take_removals`, `writer.remove`).

    errors.py       errors from opening and writing
    storage.py      the interface to a directory of files, and its implementation
    records.py      the file format: records, segment headers, checksums, torn writes
    log.py          the in-memory index of all entries, and a cache of recent payloads
    marks.py        marked entries, which hold the Raft configuration
    segment_set.py  live segments, and those waiting to be deleted
    segment.py      reads one segment, and tells a torn write from corruption
    recovery.py     replays the segments at startup, and repairs a torn tail
    tail.py         discards a damaged end, on an operator's command
    scrub.py        verifies the checksums of a journal that is in use
    writer.py       writes, syncs and deletes on the disk thread
    journal.py      the `Journal` class, used on the event loop
"""

from raftos.consensus.journal.errors import (
    CorruptJournal,
    DiskFull,
    JournalFailed,
    NewerFormat,
    WrongIdentity,
)
from raftos.consensus.journal.journal import Journal
from raftos.consensus.journal.log import Entry
from raftos.consensus.journal.records import MARK, JournalIdentity, Mark
from raftos.consensus.journal.storage import FileStorage, Storage
from raftos.consensus.journal.writer import Write, Writer

__all__ = [
    "MARK",
    "CorruptJournal",
    "DiskFull",
    "Entry",
    "FileStorage",
    "Journal",
    "JournalFailed",
    "JournalIdentity",
    "Mark",
    "NewerFormat",
    "Storage",
    "Write",
    "Writer",
    "WrongIdentity",
]
