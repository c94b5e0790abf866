"""Version history across the deletion of a folder.

A deleted folder keeps its files, so that it can be restored whole. A new file at the path of one of them
records it as its **predecessor**, and shares its versions up to the deletion. The link holds no reference:
those versions expire with the folder. A predecessor is always the older file, so links form no cycle.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.levels import FILE_HISTORY_SINCE
from raftos.state.command import MAX_ROWS
from raftos.state.domain import Context
from raftos.state.tally import enabled_level

_PREDECESSOR = "SELECT predecessor, version FROM file_predecessors WHERE file = ?"


def link_predecessor(db: sqlite3.Connection, file: int, predecessor: int, version: int) -> None:
    """Let a new file share the versions of a deleted one, up to `version`."""
    db.execute(
        "INSERT INTO file_predecessors (file, predecessor, version) VALUES (?, ?, ?)",
        (file, predecessor, version),
    )


def unlink_predecessor(db: sqlite3.Connection, file: int, context: Context) -> int:
    """Delete a file's link to its predecessor, and return the number of rows deleted."""
    if context.level < FILE_HISTORY_SINCE:
        return 0
    return db.execute("DELETE FROM file_predecessors WHERE file = ?", (file,)).rowcount


def predecessors(db: sqlite3.Connection, file: int, level: int | None = None) -> Iterator[tuple[int, int]]:
    """Up to MAX_ROWS predecessors, newest first, each with its last shared version.

    Commands must pass `context.level`: the stored level lags within a transaction.
    """
    if (enabled_level(db) if level is None else level) < FILE_HISTORY_SINCE:
        return
    for _ in range(MAX_ROWS):
        if (row := db.execute(_PREDECESSOR, (file,)).fetchone()) is None:
            return
        file, version = row
        yield file, version


def owner_of(db: sqlite3.Connection, file: int, version: int | None, level: int | None = None) -> int:
    """The file under which a version is stored: this one, or a predecessor."""
    if version is not None:
        for predecessor, last in predecessors(db, file, level):
            if version > last:
                break
            file = predecessor
    return file
