"""An index of the log's Raft configuration entries, which the journal calls marks.

Consensus needs the configuration at the end of the log, to know its peers, and at a snapshot's index, to
store it in the snapshot. Of the compacted marks only the newest is retained, because it still applies at the
start of the log.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import attrgetter

from raftos.consensus.journal.records import Mark

_index_of = attrgetter("index")


class Marks:
    """The log's configuration entries (marks), by index. Only the first can precede the log's start."""

    def __init__(self) -> None:
        self._marks: list[Mark] = []

    @property
    def newest(self) -> Mark | None:
        return self._marks[-1] if self._marks else None

    def at(self, index: int) -> Mark | None:
        """Return the newest configuration entry at or below `index`."""
        count = bisect_right(self._marks, index, key=_index_of)
        return self._marks[count - 1] if count else None

    def append(self, mark: Mark) -> None:
        """Add `mark`, a configuration entry that was just appended to the log."""
        self._marks.append(mark)

    def truncate_from(self, index: int) -> None:
        """Drop the configuration entries at `index` and later."""
        while self._marks and self._marks[-1].index >= index:
            self._marks.pop()

    def trim(self, first_index: int) -> None:
        """Drop the configuration entries before `first_index`, except the newest, which still applies."""
        below = bisect_right(self._marks, first_index - 1, key=_index_of)
        del self._marks[: max(below - 1, 0)]

    def reset(self, mark: Mark | None) -> None:
        """Replace all configuration entries with the entry `mark`, or clear them if it is None."""
        self._marks = [mark] if mark else []
