"""Answers a short listing on the writer's connection, which needs neither a save nor a thread.

A listing's size is unknown until it has run. So it is tried, and given up once it exceeds the budget.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable
from typing import Any

from raftos.errors import RaftosError
from raftos.state.command import Query
from raftos.state.domain import Ask
from raftos.state.reader import LocalReader, Reader

MAX_ROWS = 128
"""Enough for the default page of 100 keys or messages."""
MAX_VALUE_BYTES = 16 * 1024
"""Of one column in one row. A larger value spans many pages, each of which may have to come from the disk."""
MAX_S = 0.01
"""Many times what `MAX_ROWS` cached rows take, so that only a disk or a search exceeds it."""
STEPS_PER_CHECK = 500
"""How many SQLite steps that return no row may pass between two looks at the clock."""


class OverBudget(Exception):
    """The query belongs on the reader thread."""


class ShortReader(LocalReader):
    """Made by `Machine.short_reader`."""

    _rows_left = 0
    _deadline = 0.0

    def query(self, query: Query, guard: Callable[[sqlite3.Connection, Ask], Any] | None = None) -> Any:
        """Run a query as `Reader.query` does.

        Raises OverBudget unless it is a point query or a short listing.
        """
        if query.point:
            return super().query(query, guard)
        if not query.listing:
            raise OverBudget
        db = self._connect()  # This may write, which no limit must interrupt.
        try:
            length_limit = db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, MAX_VALUE_BYTES)
        except sqlite3.Error as error:
            raise self._unreadable(error) from error
        self._rows_left = MAX_ROWS
        self._deadline = time.monotonic() + MAX_S
        db.row_factory = self._count_row
        db.set_progress_handler(self._is_late, STEPS_PER_CHECK)
        try:
            return Reader.query(self, query, guard)
        finally:
            db.set_progress_handler(None, 0)
            db.row_factory = None
            db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, length_limit)

    def _count_row(self, _cursor: sqlite3.Cursor, row: Any) -> Any:
        """Return a row unchanged, as a row factory. Raises OverBudget after too many rows, or too long."""
        self._rows_left -= 1
        if self._rows_left < 0 or time.monotonic() > self._deadline:
            raise OverBudget
        return row

    def _is_late(self) -> bool:
        return time.monotonic() > self._deadline

    def _query_error(self, query: Query, error: sqlite3.Error) -> RaftosError:
        """Return the error for the client, or raise OverBudget if a limit stopped the query."""
        if getattr(error, "sqlite_errorcode", None) in {sqlite3.SQLITE_INTERRUPT, sqlite3.SQLITE_TOOBIG}:
            raise OverBudget from None
        return super()._query_error(query, error)
