"""The journal's interface on the event loop: buffers changes and tracks which are durable.

Each change updates memory (`LogIndex`, term, vote) and adds an encoded record to a buffer. `take` turns the
buffer into one `Write`; later changes are batched into the next one. A record's file position is known as
soon as it is buffered, because the segment for the next write is chosen when the previous write is taken. A
new segment's header is simply the start of its first write, so a new journal needs no special case.

Truncation has its own record. If it were inferred from the next entry's index, the dropped entries would
reappear whenever a crash or a new segment came before that entry.

`trim` compacts the prefix that a snapshot covers, in whole segments. It takes effect in memory immediately,
and the disk thread deletes the files; files that survive a crash are harmless. Compaction relies only on
durable data: the new first segment must be synced, and so must the TRUNCATE and BASE records that invalidated
entries of older segments.

    event loop                                disk thread
    journal.trim(index)
    names = journal.take_removals()   ---->   journal.writer.remove(names)
"""

from __future__ import annotations

from typing import Final

from raftos.consensus.journal.log import Entry, LogIndex, place
from raftos.consensus.journal.records import (
    BASE,
    ENTRY,
    HARD_STATE,
    TRUNCATE,
    JournalIdentity,
    Mark,
    SegmentHeader,
    encode,
    encode_mark,
    encode_segment_start,
    record_bytes,
)
from raftos.consensus.journal.recovery import Recovery
from raftos.consensus.journal.segment_set import SegmentSet
from raftos.consensus.journal.storage import Storage
from raftos.consensus.journal.writer import GROWTH_BYTES, Write, Writer
from raftos.errors import StartupError

SEGMENT_BYTES: Final = 16 << 20
"""The size at which a new journal file starts. Compaction deletes whole files, so smaller is finer."""
CACHE_BYTES: Final = 16 << 20
"""The memory for recent payloads, so that replicating and applying them needs no read from the disk."""


class Journal:
    """The Raft log and hard state of one member. Create it with `open`.

    `position` counts the changes since opening, and `synced_position` those that are durable. `synced_index`,
    `synced_term` and `synced_vote` are the durable values of `last_index`, `term` and `vote`. After
    `install`, `synced_index` stays below the snapshot's index until the BASE record is durable.
    """

    def __init__(
        self, storage: Storage, identity: JournalIdentity, recovered: Recovery, segment_bytes: int
    ) -> None:
        self.writer = Writer(storage, min(GROWTH_BYTES, segment_bytes))
        self.term = recovered.term
        self.vote = recovered.vote
        self.position = 0
        self.synced_position = 0
        self.synced_index = recovered.log.last_index
        self.synced_term = recovered.term
        self.synced_vote = recovered.vote
        self._storage = storage
        self._identity = identity
        self._segment_bytes = segment_bytes
        self._log: LogIndex = recovered.log
        self._segment = recovered.segment
        self._offset = recovered.end
        self._buffer: list[bytes] = []
        self._buffered_bytes = 0
        self._taken_position = 0
        self._taken_index = self.synced_index
        self._outstanding: Write | None = None
        self._truncation_position = 0
        """The `position` of the latest TRUNCATE or BASE record. Compaction waits until it is durable."""
        self._segments = SegmentSet(recovered.closed_ends, recovered.segment)
        self._choose_segment()

    @classmethod
    def open(
        cls,
        storage: Storage,
        identity: JournalIdentity,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        cache_bytes: int = CACHE_BYTES,
    ) -> Journal:
        """Open the journal and replay its segments. Empty storage stays empty until the first write.

        Raises CorruptJournal, WrongIdentity or NewerFormat without modifying anything, and a plain
        StartupError after an I/O error.
        """
        recovered = Recovery(storage, identity, cache_bytes)
        try:
            recovered.run()
        except OSError as error:
            raise StartupError(f"the journal cannot be opened: {error}; fix that and start again") from error
        return cls(storage, identity, recovered, segment_bytes)

    # Reading the log, including entries that are not durable yet.

    @property
    def first_index(self) -> int:
        return self._log.first_index

    @property
    def last_index(self) -> int:
        """The index of the last entry, 0 in an empty journal."""
        return self._log.last_index

    @property
    def last_term(self) -> int:
        """The term of the last entry, 0 in an empty journal."""
        return self._log.last_term

    def term_at(self, index: int) -> int | None:
        """The term of entry `index`, also for `first_index - 1` (0 for index 0); None outside that range."""
        return self._log.term_at(index)

    @property
    def previous_term(self) -> int:
        """The term of entry `first_index - 1`, the last one that was compacted."""
        return self._log.previous_term

    @property
    def mark(self) -> Mark | None:
        """The newest Raft configuration entry, even if it is compacted; None if there is none."""
        return self._log.marks.newest

    def mark_at(self, index: int) -> Mark | None:
        """The newest configuration entry at or below `index`. Raises ValueError below `first_index - 1`."""
        if index < self._log.first_index - 1:
            raise ValueError(f"marks before entry {self._log.first_index - 1} are already trimmed")
        return self._log.marks.at(index)

    @property
    def is_new(self) -> bool:
        """Whether the journal has never been written: it has no segment file with a complete header."""
        return self._segment == 1 and not self._offset

    @property
    def size_bytes(self) -> int:
        """The total size of the journal's segment files, excluding those released by log compaction."""
        return self._segments.closed_bytes + self._offset

    def bytes_since(self, index: int) -> int:
        """Return the size on disk of all log entries after `index`."""
        return self._log.bytes_since(index)

    def index_before_bytes(self, tail_bytes: int) -> int:
        """The highest index followed by at least `tail_bytes` of entries; `first_index - 1` if none is."""
        return self._log.index_before_bytes(tail_bytes)

    def entry(self, index: int) -> Entry:
        """Return entry `index`. Raises IndexError if it is absent, JournalFailed if it is unreadable."""
        return self._log.entry(index)

    def entries(self, start: int, stop: int | None = None, max_bytes: int | None = None) -> list[Entry]:
        """Return the log's entries with `start <= index < stop`.

        `max_bytes` limits their total payload, but one entry is always allowed. Uncached entries are read
        from disk. Raises JournalFailed if one is unreadable.
        """
        return self._log.entries(start, stop, max_bytes)

    # Methods that change the log in memory. The changes are written to disk later, in batches.

    def append(self, payload: bytes, index: int, term: int) -> None:
        """Add the entry `last_index + 1`. Raises ValueError for another index."""
        if index != self._log.last_index + 1:
            raise ValueError(f"entry {index} cannot follow entry {self._log.last_index}")
        self._log.append(payload, term, place(self._segment, self._offset + self._buffered_bytes))
        self._buffer_record(ENTRY, index, term, payload)

    def truncate_from(self, index: int) -> None:
        """Drop entry `index` and all later ones. Does nothing if `index` is beyond the log."""
        if index > self._log.last_index:
            return
        if index < self._log.first_index:
            raise ValueError(f"entries before {self._log.first_index} are already trimmed")
        self._log.truncate_from(index)
        self._note_truncation(index)
        self._buffer_record(TRUNCATE, index, self.last_term, encode_mark(self.mark))

    def install(self, index: int, term: int, mark: bytes | None) -> None:
        """Reset the log to follow a snapshot whose last entry is (`index`, `term`), unless it has that entry.

        The snapshot must already be durable. `mark` is the encoded Raft configuration at `index`, or None.
        Raises ValueError if the snapshot is older than the compacted prefix, or if `mark` is empty.
        """
        if index < max(self._log.first_index - 1, 1):
            raise ValueError(
                f"the snapshot ends at entry {index}, and the log begins at {self._log.first_index}"
            )
        if mark == b"":
            raise ValueError("a mark is not empty")
        if self._log.term_at(index) == term:
            return
        self._log.reset(index, term, Mark(index, mark) if mark else None)
        self._note_truncation(index)
        self._buffer_record(BASE, index, term, mark or b"")

    def set_hard_state(self, term: int, vote: str | None) -> None:
        """Record the current term and this member's vote in it."""
        if (term, vote) == (self.term, self.vote):
            return
        self.term = term
        self.vote = vote
        self._buffer_record(HARD_STATE, 0, term, (vote or "").encode())

    def begin(self) -> None:
        """Make the next write create a new journal's first segment, even if there are no records.

        After that, an empty directory means a lost journal rather than a member that has never voted.
        """
        if self.is_new:
            self.position += 1

    # Log compaction: releasing the segment files that a snapshot covers.

    def trim(self, index: int) -> int:
        """Compact the segments that have no live entry after `index`, and return the new `first_index`.

        Compacts less, or nothing, while a truncation or `install` is not durable; a later call catches up.
        Raises ValueError if entry `index` is not durable.
        """
        if index > self.synced_index:
            raise ValueError(f"entry {index} is not durable yet, only {self.synced_index} is")
        if self.synced_position >= self._truncation_position:
            first_needed = self._log.segment_after(index) or self._segment
            first_retained = self._segments.release(first_needed)
            if first_retained is not None:
                self._log.trim(first_retained)
        return self.first_index

    def durable_names(self) -> set[str]:
        """Return the names of the segment files without which the journal could not be opened."""
        return self._segments.durable_names()

    def take_removals(self) -> list[str]:
        """Return and clear the names of compacted files, for `writer.remove` on the disk thread."""
        return self._segments.take_removals()

    # Handing buffered records to the disk writer, and recording when they are durable.

    def take(self) -> Write | None:
        """Return the buffered records as one `Write`; None if there are none or a write is outstanding."""
        if self._outstanding or self.position == self._taken_position:
            return None
        data = b"".join(self._buffer)
        write = Write(
            segment=self._segment,
            offset=self._offset,
            data=data,
            position=self.position,
            last_index=self.last_index,
            term=self.term,
            vote=self.vote,
        )
        self._outstanding = write
        self._taken_position = self.position
        self._taken_index = self.last_index
        self._offset += len(data)
        self._buffer = []
        self._buffered_bytes = 0
        self._choose_segment()
        return write

    def finish(self, write: Write) -> None:
        """Record that `write`, the last result of `take`, is on disk. Raises ValueError for any other."""
        if write is not self._outstanding:
            raise ValueError("this write is not the outstanding one")
        self._outstanding = None
        self._segments.synced = write.segment
        self.synced_position = write.position
        self.synced_index = self._taken_index
        self.synced_term = write.term
        self.synced_vote = write.vote
        self._log.evict(self.synced_index)

    def close(self) -> None:
        """Close the files without flushing. Buffered changes are lost, as in a crash."""
        self._storage.close()

    def _buffer_record(self, kind: int, index: int, term: int, payload: bytes) -> None:
        """Encode a record, and add it to the next write."""
        self._buffer += encode(kind, index, term, payload)
        self._buffered_bytes += record_bytes(len(payload))
        self.position += 1

    def _note_truncation(self, index: int) -> None:
        """Stop counting the entries from `index` on as durable, even once the write in flight completes."""
        self.synced_index = min(self.synced_index, index - 1)
        self._taken_index = min(self._taken_index, index - 1)
        self._truncation_position = self.position + 1  # The caller buffers the record next.

    def _choose_segment(self) -> None:
        """Start a new segment for the next write if the current one is full, or if there is none."""
        if self._segment and self._offset < self._segment_bytes:
            return
        header = SegmentHeader(
            *self._identity,
            number=self._segment + 1,
            previous_end=self._offset,
            last_index=self.last_index,
            last_term=self.last_term,
            term=self.term,
            vote=self.vote,
            mark=self.mark,
        )
        start = encode_segment_start(header)
        self._buffer = [start]
        self._buffered_bytes = len(start)
        if self._segment:
            self._segments.close(self._segment, self._offset)
        self._segment += 1
        self._offset = 0
