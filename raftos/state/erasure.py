"""Erases the words of removed texts from the search indexes of a copy of the state, below feature level 13.

`VACUUM INTO` leaves out deleted rows. But FTS5 removes a text by adding a marker for each of its words, and
both stay in live rows until their segments happen to be merged.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

MOVE_ROWS = 500

_INDEXES = "SELECT name FROM sqlite_schema WHERE type = 'table' AND sql LIKE '%USING fts5 (%'"


def erase_removed_words(copy: Path) -> None:
    """Merge each index of a closed, private copy into one segment. Raises sqlite3.Error.

    The copy has no rollback journal, so the caller must discard it after an error.
    """
    with closing(sqlite3.connect(copy, isolation_level=None)) as db:
        for pragma in ("journal_mode = OFF", "synchronous = OFF", "secure_delete = ON"):
            db.execute(f"PRAGMA {pragma}")
        for (index,) in db.execute(_INDEXES).fetchall():
            before = db.total_changes
            db.execute(f"INSERT INTO {index} ({index}) VALUES ('optimize')")  # noqa: S608
            if db.total_changes > before + 1:
                _rewrite(db, f"{index}_data", "id")
                _rewrite(db, f"{index}_idx", "segid")


def _rewrite(db: sqlite3.Connection, table: str, key: str) -> None:
    """Move a table's rows out and back. Rebalancing leaves old rows in the gaps of pages that stay in use.

    The rows move in batches, so that freed pages are reused and the file barely grows.
    """
    db.execute(f"CREATE TABLE moving AS SELECT * FROM {table} LIMIT 0")  # noqa: S608
    for source, target, order in ((table, "moving", key), ("moving", table, "rowid")):
        end = f"SELECT max(at) FROM (SELECT {order} AS at FROM {source} ORDER BY 1 LIMIT {MOVE_ROWS})"  # noqa: S608
        while (last := db.execute(end).fetchone()[0]) is not None:
            db.execute(f"INSERT INTO {target} SELECT * FROM {source} WHERE {order} <= ?", (last,))  # noqa: S608
            db.execute(f"DELETE FROM {source} WHERE {order} <= ?", (last,))  # noqa: S608
        db.execute(f"DELETE FROM {source}")  # noqa: S608 - zeroes the root page
    db.execute("DROP TABLE moving")
