"""A hot disk and a cold tier that act as one disk. New and small chunks are always hot.

A move verifies the chunk, stores it durably in the other tier, and only then deletes the source. A crash
leaves at worst two copies, until the next move or removal. Moves and removals of one chunk exclude each
other. Lookups take no lock: one that finds nothing while a promotion completes looks again.
"""

from __future__ import annotations

import heapq
import threading
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from raftos.chunks.buffers import Buffers
from raftos.chunks.cold import ColdTier
from raftos.chunks.content import CHUNK_BYTES, Content, Damaged, Full, Missing
from raftos.chunks.disk import Disk
from raftos.chunks.large import ChunkFile, Large, read_aside
from raftos.chunks.space import FLOOR_SHARE, space_of

DEMOTE_ABOVE = 0.8
PROMOTE_BELOW = 0.9
"""Shares of the hot disk in use. Between them, a promotion displaces less recently read chunks."""


class TieredDisk(Disk):
    def __init__(self, folder: Path, buffers: Buffers, floor_bytes: int | None, cold: ColdTier) -> None:
        super().__init__(folder, buffers, floor_bytes)
        self.cold = cold
        self.hot_bytes = 0
        """The size of the hot tier at the last scan."""
        self._locks = [threading.Lock() for _ in range(256)]
        self._moves = [0] * 256
        """Move counters by a hash's first byte, incremented between a chunk's copy and its deletion."""

    def has(self, names: Collection[bytes]) -> set[bytes]:
        moves = self._moves.copy()
        found = super().has(names)
        found |= {name for name in names if name not in found and self.cold.has(name)}
        again = [name for name in names if name not in found and moves[name[0]] != self._moves[name[0]]]
        return found | self.has(again) if again else found

    def read(self, name: bytes, buffer: memoryview) -> Content:
        while True:
            moves = self._moves[name[0]]
            with suppress(Missing):
                return super().read(name, buffer)
            try:
                return self.cold.read(name, buffer)
            except Missing:
                if moves == self._moves[name[0]]:
                    raise

    def reread_damaged(self, name: bytes, buffer: memoryview) -> int:
        with suppress(Missing, Damaged, OSError):  # The other tier may have a second copy.
            return _fill(buffer, self.read(name, buffer))
        return super().reread_damaged(name, buffer) or read_aside(self.cold.aside, name, buffer)

    def remove(self, names: Collection[bytes]) -> None:
        for name in names:
            with self._locks[name[0]]:
                self._large.remove(name)
                with suppress(OSError):  # Garbage collection finds it again when the disk is back.
                    self.cold.remove(name)
        super().remove(names)

    def names(self, part: int) -> list[bytes]:
        with self._locks[part]:
            return sorted({*super().names(part), *self.cold.names(part)})

    def any_name(self) -> bytes | None:
        """Lists each part under its lock, so that it misses no chunk that moves between the tiers."""
        return next((names[-1] for names in map(self.names, range(256)) if names), None)

    def is_empty(self) -> bool:
        return not self.cold.hides_chunks and super().is_empty()

    def damaged(self) -> set[bytes]:
        return super().damaged() | self.cold.damaged

    def _discard_damaged(self, names: Iterable[bytes]) -> None:
        names = list(names)
        super()._discard_damaged(names)
        for name in names:
            self.cold.forget_damaged(name)

    def is_above(self, share: float) -> bool:
        """Whether more than this share of the hot disk is in use, and demotion could lower that."""
        space = space_of(self._folder)
        # A small disk's larger reserve counts as used, or the disk would be full before any chunk moved.
        reserved_bytes = max(0, self.floor_bytes - space.capacity_bytes // FLOOR_SHARE)
        available_bytes = space.available_bytes - reserved_bytes
        return bool(self.cold.capacity_bytes) and available_bytes < space.capacity_bytes * (1 - share)

    def is_making_room(self) -> bool:
        """Whether demotion is about to free space on the hot disk. Raises OSError."""
        return self.cold.has_room and self.is_above(DEMOTE_ABOVE) and bool(self._large.any_name())

    def scan(self, limit: int) -> list[ChunkFile]:
        """Update `hot_bytes`, and return the least recently read hot chunks. Raises OSError."""

        def files() -> Iterator[ChunkFile]:
            total = sum(file.stat().st_size for file in (self._folder / "small").glob("*/*"))
            for part in range(256):
                for file in self._large.files(part):
                    total += file.size_bytes
                    yield file
            self.hot_bytes = total

        return heapq.nsmallest(limit, files())

    def demote(self, name: bytes, unread_since_s: float) -> int:
        """Move a chunk to the cold tier unless it was read since. Returns the bytes moved.

        Raises Full, Damaged, OSError; an intact source then stays where it is.
        """
        with self._locks[name[0]]:
            if self._large.read_time_s(name) > unread_since_s:
                return 0
            return self._move(name, self._large, self.cold)

    def warm(self, name: bytes, precision_s: float = 0.0) -> int:
        """Record a read of a hot chunk, or promote a cold one. Returns and raises as `demote`."""
        with self._locks[name[0]]:
            self._large.record_read(name, precision_s)
            if not self.cold.is_draining and self._large.has(name):
                return 0
            if not self.cold.has(name):
                return 0
            if self.is_above(PROMOTE_BELOW):
                raise Full(f"the hot disk is over {PROMOTE_BELOW:.0%} full")
            self._require_room(CHUNK_BYTES)
            return self._move(name, self.cold, self._large)

    def _move(self, name: bytes, source: Large | ColdTier, target: Large | ColdTier) -> int:
        buffer = self._buffers.take()
        try:
            size_bytes = _fill(buffer, source.read(name, buffer))
            target.keep(name, buffer, size_bytes)
        except Missing:
            return 0
        finally:
            self._buffers.give(buffer)
        self._moves[name[0]] += 1
        source.remove(name)
        return size_bytes


def _fill(buffer: memoryview, content: Content) -> int:
    """Put what was read at the start of the buffer, where a view already is."""
    if not isinstance(content, memoryview):
        buffer[: len(content)] = content
    return len(content)
