"""Holds rows in memory: rewritten ones, and each entry's results and events, which are inserted in bulk.

SQL does not see these rows. So the buffer is flushed before every commit and every read. If it has rows of a
domain, it is also flushed and emptied before a command that is not in `Domain.buffered`, which may change
them. No command uses the tables of results and events.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from typing import Any

Row = tuple[Any, ...]

MAX_OUTPUT_BYTES = 1 << 20
MAX_RETAINED_ROWS = 4_096
MAX_RETAINED_BYTES = 4 << 20


class RowBuffer:
    """Both dictionaries map the statement that writes a row, and then the row's key, to its parameters."""

    def __init__(self) -> None:
        self.known: defaultdict[str, dict[str, Row]] = defaultdict(dict)
        """Current rows, whether or not the table has them yet."""
        self.dirty: defaultdict[str, dict[Any, Row]] = defaultdict(dict)
        """Rows that have changed since the last flush."""
        self._saved_bytes = 0
        self._output_bytes = 0

    def note_output(self, db: sqlite3.Connection, size_bytes: int) -> None:
        """Count an entry's results and events, which may far exceed the entry, and flush if they are many."""
        self._output_bytes += size_bytes
        if self._output_bytes >= MAX_OUTPUT_BYTES:
            self.flush(db)

    def flush(self, db: sqlite3.Connection) -> None:
        """Write the dirty rows into the open transaction, in key order. Raises sqlite3.Error."""
        for statement, rows in self.dirty.items():
            db.executemany(statement, [rows[key] for key in sorted(rows)])
        self.dirty.clear()
        self._output_bytes = 0

    def trim(self, saved_bytes: int) -> None:
        """After a commit of entries of this size, retain the known rows only if they are few and small."""
        self._saved_bytes += saved_bytes
        if self._saved_bytes >= MAX_RETAINED_BYTES or sum(map(len, self.known.values())) > MAX_RETAINED_ROWS:
            self.clear()

    def clear(self) -> None:
        self._saved_bytes = 0
        self.known.clear()
        self.dirty.clear()
