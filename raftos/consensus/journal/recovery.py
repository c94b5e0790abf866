"""Replays the journal's segments at startup, repairing a torn tail and rejecting corruption.

Any failed check aborts the start, with one exception: a torn record at the end of the last segment (defined
in `records.py`), left by a crash during a write. If the last segment's header is torn, the crash happened
during rotation, and that segment is discarded.

Nothing is modified until every check has passed. Then the torn tail is truncated and the last segment is
synced. The sync is needed even without a tear: the records may have been read from the page cache, and from
now on count as durable.

Each segment's header records the state that replaying the earlier segments must produce, which detects a
missing, swapped or shortened segment.

The first segment may have any number, because compaction deletes the oldest ones. Replay starts from its
header, and cannot tell a lost earlier segment from a compacted one. The caller must therefore compare
`first_index` with its snapshot.
"""

from __future__ import annotations

import msgspec

from raftos.consensus.journal.errors import CorruptJournal, NewerFormat, WrongIdentity
from raftos.consensus.journal.log import LogIndex, place
from raftos.consensus.journal.records import (
    BASE,
    END,
    ENTRY,
    FIRST_RELEASE_FORMAT,
    FORMAT,
    HARD_STATE,
    PREAMBLE_BYTES,
    SEGMENT,
    TRUNCATE,
    JournalIdentity,
    Mark,
    SegmentHeader,
    decode_mark,
    decode_segment_header,
    segment_name,
    segment_number,
)
from raftos.consensus.journal.segment import JournalRecord, SegmentReader
from raftos.consensus.journal.storage import Storage


class Recovery:
    """Replays the journal's segment files. After `run`, the attributes hold the recovered state."""

    def __init__(self, storage: Storage, identity: JournalIdentity, cache_bytes: int) -> None:
        self.log = LogIndex(storage, cache_bytes)
        self.term = 0
        self.vote: str | None = None
        self.segment = 0
        """The number of the journal's last segment file, or 0 if it has none."""
        self.end = 0
        """The byte offset at which the last record of the journal's last segment file ends."""
        self.closed_ends: dict[int, int] = {}
        """For each segment file but the last, by number, the offset at which its last record ends."""
        self._storage = storage
        self._identity = identity
        self._starts_compacted = False
        """Whether compaction deleted the oldest segments, to whose entries later records may refer."""

    def run(self) -> None:
        """Replay all segments, then repair a torn tail. Raises StartupError and OSError."""
        reader = self.replay()
        if reader is not None:
            is_header_torn = self.segment != segment_number(reader.name)
            self._repair(reader, is_header_torn=is_header_torn)

    def replay(self) -> SegmentReader | None:
        """Replay all segments without modifying any, and return the last one's reader. Raises as `run`."""
        parsed = [segment_number(name) for name in self._storage.names()]
        numbers = sorted(number for number in parsed if number)
        if not numbers:
            return None
        for expected, number in enumerate(numbers, start=numbers[0]):
            if number != expected:
                raise CorruptJournal(segment_name(expected), 0, "this segment is missing")
        for number in numbers:
            reader = SegmentReader(self._storage, segment_name(number), is_last=number == numbers[-1])
            self._replay(reader, number)
        return reader

    def _replay(self, reader: SegmentReader, number: int) -> None:
        """Replay the records of one segment. Does nothing if the segment's header is torn."""
        if not self._check_header(reader, number):
            return
        if self.segment:
            self.closed_ends[self.segment] = self.end
        while True:
            run = reader.run(self.log.last_index + 1, place(number, 0))
            self.log.extend(run.payloads, run.terms, run.places)
            start = reader.end
            record = reader.next()
            if record is None:
                break
            self._apply(record, place(number, start), reader)
        self.segment = number
        self.end = reader.end

    def _check_header(self, reader: SegmentReader, number: int) -> bool:
        """Verify that a segment continues the log replayed so far; False if its header is torn."""
        version = reader.preamble()
        if version not in {None, FORMAT, FIRST_RELEASE_FORMAT}:
            raise NewerFormat(
                f"the journal ({reader.name}) has format {version}, and this version of raftos reads format "
                f"{FORMAT}; nothing was changed, so start the version that wrote it"
            )
        record = reader.next() if version else None
        if record is None:
            # A crash can tear only the last segment's header. Compaction always retains a durable segment, so
            # a sole segment with a torn header must be number 1.
            if not reader.is_last or (number > 1 and not self.segment):
                raise reader.damage("the segment's header is missing")
            return False
        header = decode_segment_header(record.payload) if record.kind == SEGMENT else None
        if header is None:
            raise reader.damage("the segment's header is invalid", PREAMBLE_BYTES)
        self._check_identity(header)
        if not self.segment and number > 1:
            self._start_from(header)
        if header != self._expected(number):
            raise reader.damage("the segment does not continue the one before it", PREAMBLE_BYTES)
        return True

    def _start_from(self, header: SegmentHeader) -> None:
        """Initialize the state from the header of the first segment that remains after compaction."""
        self.log.reset(header.last_index, header.last_term, header.mark)
        self.term = header.term
        self.vote = header.vote
        self.end = header.previous_end
        self._starts_compacted = True

    def _check_identity(self, header: SegmentHeader) -> None:
        identity = JournalIdentity(header.cluster_id, header.member_id)
        if identity != self._identity:
            raise WrongIdentity(
                f"the journal belongs to member {identity.member_id!r} of cluster {identity.cluster_id!r}, "
                f"not to member {self._identity.member_id!r} of cluster {self._identity.cluster_id!r}; "
                "correct `data_dir`, or start the member that it belongs to"
            )

    def _expected(self, number: int) -> SegmentHeader:
        """Return the header that segment `number` must have, given the state replayed so far."""
        return SegmentHeader(
            *self._identity,
            number=number,
            previous_end=self.end,
            last_index=self.log.last_index,
            last_term=self.log.last_term,
            term=self.term,
            vote=self.vote,
            mark=self.log.marks.newest,
        )

    def _apply(self, record: JournalRecord, record_place: int, reader: SegmentReader) -> None:
        """Replay one record. Raises CorruptJournal if it contradicts the earlier ones."""
        if record.kind == ENTRY and record.index == self.log.last_index + 1:
            self.log.append(record.payload, record.term, record_place)
            self.log.evict(record.index)
        elif record.kind == HARD_STATE:
            self.term = record.term
            self.vote = record.payload.decode() or None
        elif record.kind == TRUNCATE and 0 < record.index <= self.log.last_index:
            self._truncate(record, reader)
        elif record.kind == BASE and self._is_valid_base(record):
            mark = Mark(record.index, record.payload) if record.payload else None
            self.log.reset(record.index, record.term, mark)
            self._starts_compacted = False
        else:
            raise self._inconsistent(reader)

    def _is_valid_base(self, record: JournalRecord) -> bool:
        """Return whether a record that resets the log to a snapshot (kind BASE) fits the log replayed so far.

        The snapshot must not be older than the log's start, nor end at an entry that the log already has.
        Neither can be checked if compaction deleted the oldest segments.
        """
        if self._starts_compacted:
            return True
        log = self.log
        return record.index >= log.first_index - 1 and log.term_at(record.index) != record.term

    def _truncate(self, record: JournalRecord, reader: SegmentReader) -> None:
        """Replay a TRUNCATE record, and check the log against the state that it records."""
        if self._starts_compacted and record.index < self.log.first_index:
            self.log.reset(record.index - 1, record.term, self._mark_of(record, reader))
            return
        if record.index < self.log.first_index:
            raise self._inconsistent(reader)
        self.log.truncate_from(record.index)
        if (record.term, self._mark_of(record, reader)) != (self.log.last_term, self.log.marks.newest):
            raise self._inconsistent(reader)

    def _mark_of(self, record: JournalRecord, reader: SegmentReader) -> Mark | None:
        """Decode the configuration entry of a TRUNCATE record. Raises CorruptJournal."""
        try:
            return decode_mark(record.payload)
        except msgspec.MsgspecError as error:
            raise self._inconsistent(reader) from error

    def _inconsistent(self, reader: SegmentReader) -> CorruptJournal:
        return reader.damage("the record ending here is inconsistent with those before it")

    def _repair(self, reader: SegmentReader, *, is_header_torn: bool) -> None:
        """Discard the torn end of the last segment, or complete its end marker, and sync it."""
        if is_header_torn:
            self._storage.remove(reader.name)
            self._storage.sync_directory()
            return
        if reader.is_torn:
            self._storage.truncate(reader.name, reader.end)
        if reader.is_unmarked:
            self._storage.write(reader.name, reader.end - len(END), END)
        self._storage.sync(reader.name)
        self._storage.sync_directory()
