"""Tracks the journal's live and released segments and their sizes.

A segment is closed once writes go to a later one. Only closed segments are released for deletion, oldest
first, and never the newest durable one. The remaining journal therefore starts with a durable segment, even
if a crash loses the later ones.
"""

from __future__ import annotations

from raftos.consensus.journal.records import segment_name


class SegmentSet:
    """The journal's segment files in use. `ends` maps each full one's number to its size, oldest first."""

    def __init__(self, ends: dict[int, int], synced: int) -> None:
        self.synced = synced
        """The number of the newest durable segment, or 0 if there is none."""
        self.closed_bytes = sum(ends.values())
        self._ends = dict(ends)
        self._removals: list[str] = []

    def durable_names(self) -> set[str]:
        """Return the files without which the journal could not be opened again."""
        return {segment_name(number) for number in (*self._ends, self.synced) if 0 < number <= self.synced}

    def close(self, number: int, end: int) -> None:
        """Record that a segment is full, and that its records end at the offset `end`."""
        self._ends[number] = end
        self.closed_bytes += end

    def release(self, keep_from: int) -> int | None:
        """Queue the segments numbered below `keep_from` for deletion, but never the newest durable one.

        Returns the number of the first remaining segment, or None if nothing was queued.
        """
        start = min(keep_from, self.synced)
        released = [number for number in self._ends if number < start]
        for number in released:
            self.closed_bytes -= self._ends.pop(number)
        self._removals += map(segment_name, released)
        return start if released else None

    def take_removals(self) -> list[str]:
        """Return and clear the names of the segment files queued for deletion, oldest first."""
        removals = self._removals
        self._removals = []
        return removals
