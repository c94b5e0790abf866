"""The in-memory index of the log, with a cache of recent payloads.

For every entry, compact arrays store the term, the position on disk and the size (24 bytes per entry).
Payloads of recent entries are cached up to a size limit. Those that are not durable yet are never evicted,
since there is no other copy. Older payloads are read from storage on demand and verified.

The cache always holds a suffix of the log, `_cached_from` to `last_index`. Sizes are stored as running
totals, so the size of a range takes one subtraction, and finding an index by size takes one bisection.

    append, extend   add entries at the end
    truncate_from    drop a suffix
    trim             drop the prefix that is stored in released segments
    reset            drop everything, and continue after a snapshot
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from raftos.consensus.journal.errors import JournalFailed
from raftos.consensus.journal.marks import Marks
from raftos.consensus.journal.records import (
    ENTRY,
    HEAD_BYTES,
    MARK,
    Mark,
    decode_head,
    record_bytes,
    segment_name,
    split_body,
)
from raftos.consensus.journal.storage import Storage

_OFFSET_BITS: Final = 40
"""A record's location is one 64-bit integer: these low bits are its offset, and the others its segment."""
_OFFSET_MASK: Final = (1 << _OFFSET_BITS) - 1
_CACHE_OVERHEAD_BYTES: Final = 128
"""The approximate memory overhead of a cached payload, added to its length when sizing the cache."""


class Entry(NamedTuple):
    """One log entry."""

    payload: bytes
    # The name hides the method `tuple.index`, which is never called on an entry.
    index: int  # type: ignore[assignment]
    term: int


def place(segment: int, offset: int) -> int:
    """Pack a record's disk location, its segment number (< 16 million) and offset (< 1 TiB), into an int."""
    return segment << _OFFSET_BITS | offset


class LogIndex:
    """The consecutive log entries from `first_index` to `last_index`."""

    def __init__(self, storage: Storage, cache_bytes: int) -> None:
        self.first_index = 1
        self.previous_term = 0
        """The term of entry `first_index - 1`, which is retained after that entry is compacted."""
        self.last_index = 0
        """The index of the last entry; `first_index - 1` when there is none."""
        self.marks = Marks()
        self._storage = storage
        self._cache_bytes = cache_bytes
        self._terms = array("Q")
        self._places = array("Q")
        self._totals = array("Q")
        """The cumulative payload size up to each entry. A range's size is the difference of two totals."""
        self._total_before = 0
        """The cumulative size in bytes of the entry payloads that precede the log's first entry."""
        self._cache: dict[int, bytes] = {}
        self._cached_from = self.first_index

    @property
    def last_term(self) -> int:
        return self._terms[-1] if self._terms else self.previous_term

    def append(self, payload: bytes, term: int, record_place: int) -> None:
        """Append one entry. `record_place` is its packed location on disk (segment and offset)."""
        self.last_index += 1
        self._terms.append(term)
        self._places.append(record_place)
        previous_total = self._totals[-1] if self._totals else self._total_before
        self._totals.append(previous_total + len(payload))
        self._cache[self.last_index] = payload
        if payload and payload[0] == MARK:
            self.marks.append(Mark(self.last_index, payload))

    def extend(self, payloads: Sequence[bytes], terms: Sequence[int], places: Sequence[int]) -> None:
        """Append entries read from disk at startup, none of which may be a configuration entry.

        `places` are their packed locations on disk (segment and offset).
        """
        start = self.last_index + 1
        count = len(payloads)
        totals = accumulate(map(len, payloads), initial=self._total(self.last_index))
        next(totals)  # Skip the initial value, which is stored already.
        self.last_index += count
        self._terms.extend(terms)
        self._places.extend(places)
        self._totals.extend(totals)
        self._cache.update(zip(range(start, start + count), payloads, strict=True))
        self.evict(self.last_index)

    def truncate_from(self, index: int) -> None:
        """Drop the entry `index` and everything after it."""
        for dropped in range(max(index, self._cached_from), self.last_index + 1):
            del self._cache[dropped]
        self._cached_from = min(self._cached_from, index)
        self.last_index = index - 1
        keep = index - self.first_index
        del self._terms[keep:], self._places[keep:], self._totals[keep:]
        self.marks.truncate_from(index)

    def trim(self, segment: int) -> None:
        """Drop the entries stored in the segments before `segment`."""
        count = bisect_left(self._places, place(segment, 0))
        first_index = self.first_index + count
        previous_term = self.term_at(first_index - 1)
        assert previous_term is not None
        self._total_before = self._total(first_index - 1)
        self.first_index = first_index
        self.previous_term = previous_term
        del self._terms[:count], self._places[:count], self._totals[:count]
        self._evict_before(first_index)
        self.marks.trim(first_index)

    def reset(self, index: int, term: int, mark: Mark | None) -> None:
        """Empty the log, so that the next entry is `index + 1`.

        `mark` is the configuration entry in effect at `index`, or None.
        """
        self.first_index = index + 1
        self.previous_term = term
        self.last_index = index
        self._total_before = 0
        del self._terms[:], self._places[:], self._totals[:]
        self._cache.clear()
        self._cached_from = index + 1
        self.marks.reset(mark)

    def evict(self, durable_index: int) -> None:
        """Evict the oldest cached payloads until the cache fits, but none after `durable_index`."""
        if self._cached_bytes(self._cached_from) <= self._cache_bytes:
            return
        candidates = range(self._cached_from, durable_index + 1)
        # The sizes fall as the index rises, and bisection needs rising keys, so they are negated.
        count = bisect_left(candidates, -self._cache_bytes, key=lambda index: -self._cached_bytes(index))
        self._evict_before(self._cached_from + count)

    def _evict_before(self, index: int) -> None:
        """Drop the cached payloads of the entries before `index`."""
        for dropped in range(self._cached_from, index):
            del self._cache[dropped]
        self._cached_from = max(self._cached_from, index)

    def _cached_bytes(self, index: int) -> int:
        """Return the approximate memory used by the cached payloads from `index` on."""
        payload_bytes = self._total(self.last_index) - self._total(index - 1)
        return payload_bytes + _CACHE_OVERHEAD_BYTES * (self.last_index + 1 - index)

    def term_at(self, index: int) -> int | None:
        """The term of entry `index`, also for `first_index - 1` (0 for index 0); None outside that range."""
        if self.first_index <= index <= self.last_index:
            return self._terms[index - self.first_index]
        return self.previous_term if index == self.first_index - 1 else None

    def segment_after(self, index: int) -> int | None:
        """The number of the segment with the first entry after `index`; None if there is no such entry."""
        at = max(index + 1 - self.first_index, 0)
        return self._places[at] >> _OFFSET_BITS if at < len(self._places) else None

    def bytes_since(self, index: int) -> int:
        """Return the size on disk of all log entries after `index`."""
        index = min(max(index, self.first_index - 1), self.last_index)
        payload_bytes = self._total(self.last_index) - self._total(index)
        return payload_bytes + record_bytes(0) * (self.last_index - index)

    def index_before_bytes(self, tail_bytes: int) -> int:
        """The highest index followed by at least `tail_bytes` of entries; `first_index - 1` if none is."""
        candidates = range(self.first_index - 1, self.last_index + 1)
        count = bisect_right(candidates, -tail_bytes, key=lambda index: -self.bytes_since(index))
        return candidates[max(count - 1, 0)]

    def entry(self, index: int) -> Entry:
        """Return entry `index`. Raises IndexError if it is absent, JournalFailed if it is unreadable."""
        if not self.first_index <= index <= self.last_index:
            raise IndexError(f"entry {index} is outside {self.first_index} to {self.last_index}")
        term = self._terms[index - self.first_index]
        payload = self._cache.get(index)
        return Entry(self._read(index, term) if payload is None else payload, index, term)

    def entries(self, start: int, stop: int | None, max_bytes: int | None) -> list[Entry]:
        """Return the entries of `start <= index < stop`, up to `max_bytes` of payload but at least one."""
        end = self.last_index + 1 if stop is None else min(stop, self.last_index + 1)
        first = max(start, self.first_index)
        if max_bytes is not None and first < end:
            end = self._end_within(first, end, max_bytes)
        return [self.entry(index) for index in range(first, end)]

    def _end_within(self, first: int, beyond: int, max_bytes: int) -> int:
        """Return the exclusive end of the entries from index `first` whose payloads fit into `max_bytes`.

        The result is at least `first + 1` and at most `beyond`.
        """
        limit = self._total(first - 1) + max_bytes
        at = bisect_right(self._totals, limit, first - self.first_index, beyond - self.first_index)
        return max(self.first_index + at, first + 1)

    def _total(self, index: int) -> int:
        """The cumulative size in bytes of the payloads up to `index`, which may be `first_index - 1`."""
        return self._totals[index - self.first_index] if index >= self.first_index else self._total_before

    def _read(self, index: int, term: int) -> bytes:
        """Read an entry's payload from its segment, and verify it. Raises JournalFailed."""
        location = self._places[index - self.first_index]
        name = segment_name(location >> _OFFSET_BITS)
        offset = location & _OFFSET_MASK
        size = self._total(index) - self._total(index - 1)
        try:
            raw = self._storage.read(name, offset, record_bytes(size))
        except OSError as error:
            raise JournalFailed(f"entry {index} cannot be read from {name}: {error}") from error
        head = decode_head(raw)
        if head and (head.length, head.kind, head.index, head.term) == (size, ENTRY, index, term):
            found = split_body(head, raw[HEAD_BYTES:])
            if found:
                payload, _ = found
                return payload
        raise JournalFailed(f"entry {index} fails its checksum in {name} at byte {offset}")
