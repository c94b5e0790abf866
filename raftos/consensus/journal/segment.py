"""Reads the records of one segment, and distinguishes a torn write from corruption.

Only the last segment may be torn, as defined in `records.py`. Any other failed check raises CorruptJournal
with the file name and offset.

Nearly all records are plain entries, and startup waits for them to be read. So `run` is a fast path that
reads consecutive entries in a tight loop, with the same checks as `next`. It stops at the first record that
is incomplete, invalid or of another kind, and leaves that record to `next`.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple
from zlib import crc32

import msgspec

from raftos.consensus.journal.errors import CorruptJournal
from raftos.consensus.journal.records import (
    END,
    ENTRY,
    HEAD_BYTES,
    MARK,
    PREAMBLE_BYTES,
    TAIL_BYTES,
    decode_head,
    decode_preamble,
    record_bytes,
    split_body,
)
from raftos.consensus.journal.storage import Storage

_WINDOW_BYTES: Final = 1 << 20
"""The size of the read buffer, so that one system call reads many records."""

# The layouts of a journal record's header and trailer, with their checksums, so each takes one unpack.
_CHECKED_HEAD: Final = struct.Struct("<IIQQI")
_CHECKED_TAIL: Final = struct.Struct("<II")
_HEAD_FIELDS_BYTES: Final = HEAD_BYTES - struct.calcsize("<I")
"""The part of a record's header that its checksum covers."""
_END: Final = int.from_bytes(END, "little")


class JournalRecord(msgspec.Struct, frozen=True, gc=False):
    """A journal record whose checksums have been verified."""

    kind: int
    index: int
    term: int
    payload: bytes


class Run(NamedTuple):
    """A batch of consecutive log entries with verified checksums, none of them a configuration entry."""

    payloads: list[bytes]
    terms: list[int]
    places: list[int]


class SegmentReader:
    """Reads the records of one segment sequentially, through a buffer.

    `end` is the offset after the last valid record. Once `next` has returned None, `is_torn` says whether a
    torn record follows, and `is_unmarked` whether the last valid record's end marker is incomplete.
    """

    def __init__(self, storage: Storage, name: str, *, is_last: bool) -> None:
        self.name = name
        self.end = 0
        self.is_torn = False
        self.is_unmarked = False
        self._storage = storage
        self._size = storage.size(name)
        self.is_last = is_last
        self._window = b""
        self._window_start = 0

    def preamble(self) -> int | None:
        """Read the segment's format version; None if a crash left it incomplete. Raises CorruptJournal."""
        version = decode_preamble(self._at(0, PREAMBLE_BYTES))
        if version is None:
            self._end_at(PREAMBLE_BYTES, "the preamble fails its checksum")
            return None
        self.end = PREAMBLE_BYTES
        return version

    def next(self) -> JournalRecord | None:
        """Read the next record; None at the end of the segment. Raises CorruptJournal."""
        head = decode_head(self._at(self.end, HEAD_BYTES))
        if head is None:
            self._end_at(self.end + HEAD_BYTES, "a record's header fails its checksum")
            return None
        body = self._at(self.end + HEAD_BYTES, head.length + TAIL_BYTES)
        found = split_body(head, body)
        end = self.end + record_bytes(head.length)
        if found is None:
            self._end_at(end - len(END), "a record's payload fails its checksum")
            return None
        payload, marker = found
        if marker != END:
            self._accept_torn_marker(marker, end)
        self.end = end
        return JournalRecord(head.kind, head.index, head.term, payload)

    def run(self, index: int, segment_place: int) -> Run:
        """Read the consecutive entries from `index` that are complete in the buffer, if any.

        Stops at a configuration entry. `segment_place` is the packed disk location of the segment's start.
        """
        window, at = self._fill_window(self.end, HEAD_BYTES + TAIL_BYTES)
        window_offset = self.end - at
        window_place = segment_place + window_offset
        last_tail = len(window) - TAIL_BYTES
        last_at = last_tail - HEAD_BYTES
        payloads: list[bytes] = []
        terms: list[int] = []
        places: list[int] = []
        while at <= last_at:
            length, kind, found_index, term, checksum = _CHECKED_HEAD.unpack_from(window, at)
            body = at + HEAD_BYTES
            tail = body + length
            if kind != ENTRY or found_index != index or tail > last_tail or window[body] == MARK:
                break
            payload = window[body:tail]
            payload_checksum, end = _CHECKED_TAIL.unpack_from(window, tail)
            if (
                end != _END
                or crc32(window[at : at + _HEAD_FIELDS_BYTES]) != checksum
                or crc32(payload, checksum) != payload_checksum
            ):
                break
            payloads.append(payload)
            terms.append(term)
            places.append(window_place + at)
            at = tail + TAIL_BYTES
            index += 1
        self.end = window_offset + at
        return Run(payloads, terms, places)

    def damage(self, what: str, offset: int | None = None) -> CorruptJournal:
        """Build the error for corruption at `offset`, by default after the last valid record."""
        return CorruptJournal(self.name, self.end if offset is None else offset, what)

    def _end_at(self, limit: int, what: str) -> None:
        """Check that the segment has no further records, or raise CorruptJournal with the message `what`.

        Only zeros may follow, except in the last segment, where a torn record may extend up to `limit`.
        """
        zeros_from = self._zeros_from(self.end)
        allowed_end = limit if self.is_last else self.end
        if zeros_from > allowed_end:
            raise CorruptJournal(self.name, self.end, what, is_in_tail=self.is_last)
        self.is_torn = zeros_from > self.end

    def _accept_torn_marker(self, marker: bytes, end: int) -> None:
        """Accept the journal's last record if only its end marker is torn, since it may be durable.

        `marker` is the end marker as read from disk, and `end` the record's end offset. Raises CorruptJournal
        if a torn write cannot explain the marker.
        """
        written = marker.rstrip(b"\0")
        written_end = end - len(END) + len(written)
        has_data_after = self._zeros_from(self.end) > written_end
        if not self.is_last or not END.startswith(written) or has_data_after:
            raise CorruptJournal(self.name, self.end, "a record's end mark is wrong", is_in_tail=self.is_last)
        self.is_unmarked = True

    def _zeros_from(self, offset: int) -> int:
        """Return the offset at which the file's trailing zeros start, but at least `offset`."""
        stop = self._size
        while stop > offset:
            start = max(offset, stop - _WINDOW_BYTES)
            content = self._storage.read(self.name, start, stop - start).rstrip(b"\0")
            if content:
                return start + len(content)
            stop = start
        return offset

    def _at(self, offset: int, size: int) -> bytes:
        """Read up to `size` bytes at `offset`, through the buffer."""
        window, at = self._fill_window(offset, size)
        return window[at : at + size]

    def _fill_window(self, offset: int, size: int) -> tuple[bytes, int]:
        """Buffer up to `size` bytes from `offset`. Returns the buffer and the position of `offset` in it."""
        at = offset - self._window_start
        if at < 0 or at + size > len(self._window):
            self._window = self._storage.read(self.name, offset, max(size, _WINDOW_BYTES))
            self._window_start = offset
            at = 0
        return self._window, at
