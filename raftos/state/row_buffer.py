"""Holds rewritten rows in memory, so that a row written many times between two saves costs one statement.

SQL does not see these rows. So the buffer is flushed before every commit, every read, and every command
that is not in `Domain.buffered`. Such a command may change any row, so it also empties the buffer.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from typing import Any

Row = tuple[Any, ...]


class RowBuffer:
    """Both dictionaries map the statement that writes a row, and then the row's key, to its parameters."""

    def __init__(self) -> None:
        self.known: defaultdict[str, dict[str, Row]] = defaultdict(dict)
        """Current rows, whether or not the table has them yet."""
        self.dirty: defaultdict[str, dict[str, Row]] = defaultdict(dict)
        """Rows that have changed since the last flush."""

    def flush(self, db: sqlite3.Connection) -> None:
        """Write the dirty rows into the open transaction, in key order. Raises sqlite3.Error."""
        for statement, rows in self.dirty.items():
            db.executemany(statement, [rows[key] for key in sorted(rows)])
        self.dirty.clear()

    def clear(self) -> None:
        self.known.clear()
        self.dirty.clear()
