"""Records the history of moves, and expires it.

A row of `file_moves` says that a file or folder left one path and arrived at another. A folder needs one row,
whatever it holds. There are two special cases:

- A **return** from the trash left its path when it was deleted, so the moves in between did not carry it.
- A **merge** is a mount's rename that drops its source, whose contents become a version of the target.

The oldest rows are deleted first, so the history is complete from the time in `move_horizon`.
"""

from __future__ import annotations

import sqlite3
from itertools import accumulate
from typing import NamedTuple

from raftos.levels import MOVE_HISTORY_SINCE
from raftos.state.domain import Context
from raftos.state.domains.files.contents import MOVES, schedule_expiry
from raftos.state.domains.files.spec import KEEP_MS, parts_of

MAX_MOVES = 100_000
"""Bounds the history, which counts against no quota."""
TRIM_ROWS = 100
"""The rows that one step deletes."""
TRIM_INTERVAL_MS = 60_000
"""Rows expire in batches, so that a move does not cost a second log entry."""

_ADD = """
INSERT INTO file_moves (path, destination, time_ms, revision, left_ms, left_revision)
VALUES (?, ?, ?, ?, ?, ?)
"""
_ADD_MERGE = """
INSERT INTO file_moves (path, destination, time_ms, revision, target, source, content, written_ms, gap_ms)
SELECT ?, ?, ?, ?, ?, file, content, time_ms, ifnull(gap_ms, 0) FROM file_versions WHERE file = ?
"""
_ARRIVAL = """
SELECT time_ms, revision, left_ms, left_revision, path FROM file_moves
WHERE destination = ? AND target IS NULL AND (time_ms, revision) < (?, ?)
ORDER BY time_ms DESC, revision DESC LIMIT 1
"""
_DELETED = "SELECT ifnull(time_ms, 0), id FROM file_trash WHERE id = ?"
_OLDEST = "SELECT id, time_ms FROM file_moves ORDER BY id LIMIT ?"
_LONGEST_RETENTION = "SELECT ifnull(max(keep_ms), 0) FROM file_folders WHERE keep_ms > 0"


class Moment(NamedTuple):
    """A cluster time, and the revision that orders the commands of one millisecond."""

    time_ms: int
    revision: int


class Arrival(NamedTuple):
    arrived: Moment
    left: Moment
    former_path: str


def last_arrival(db: sqlite3.Connection, path: str, before: Moment) -> Arrival | None:
    """Find the last move or return to a path, or to a folder above it."""
    arrivals = []
    for above in accumulate(f"/{part}" for part in parts_of(path)):
        for time_ms, revision, left_ms, left_revision, source in db.execute(_ARRIVAL, (above, *before)):
            former_path = source + path.removeprefix(above)
            arrivals.append(Arrival(Moment(time_ms, revision), Moment(left_ms, left_revision), former_path))
    return max(arrivals, default=None)


def record_move(db: sqlite3.Connection, path: str, to: str, context: Context) -> None:
    """Add a move to the history, if the feature level has one."""
    if context.level >= MOVE_HISTORY_SINCE:
        now = (context.time_ms, context.revision)
        _append(db, _ADD, (path, to, *now, *now), context)


def record_merge(
    db: sqlite3.Connection, path: str, to: str, source: int, target: int, context: Context
) -> None:
    """Record that the only version of the file `source` continues in `target`, before it is dropped."""
    if context.level >= MOVE_HISTORY_SINCE:
        _append(db, _ADD_MERGE, (path, to, context.time_ms, context.revision, target, source), context)


def record_folder_return(db: sqlite3.Connection, path: str, to: str, removal: int, context: Context) -> None:
    """Record that a folder is restored, before its trash entry is removed."""
    if context.level >= MOVE_HISTORY_SINCE:
        deleted = db.execute(_DELETED, (removal,)).fetchone()
        _append(db, _ADD, (path, to, context.time_ms, context.revision, *deleted), context)


def record_file_return(db: sqlite3.Connection, path: str, removal: int, context: Context) -> None:
    """Record that a deleted file is written again, if something else was moved to its path meanwhile."""
    if context.level < MOVE_HISTORY_SINCE:
        return
    now = Moment(context.time_ms, context.revision)
    arrival = last_arrival(db, path, now)
    if arrival is None:
        return
    deleted = db.execute(_DELETED, (removal,)).fetchone()
    if arrival.arrived >= deleted:
        _append(db, _ADD, (path, path, *now, *deleted), context)


def _append(db: sqlite3.Connection, statement: str, values: tuple[object, ...], context: Context) -> None:
    """Insert a row into the history of moves, and start its expiry or enforce its size limit."""
    number = db.execute(statement, values).lastrowid
    assert number is not None
    if number == 1:  # The table was empty.
        schedule_expiry(db, context.time_ms + KEEP_MS, MOVES, 0)
    elif number % TRIM_ROWS == 0:
        _trim(db, number - MAX_MOVES)


def _trim(db: sqlite3.Connection, last: int) -> None:
    """Delete the moves up to the id `last`, and advance the time from which the history is complete."""
    times_ms = db.execute("DELETE FROM file_moves WHERE id <= ? RETURNING time_ms", (last,)).fetchall()
    if times_ms:
        db.execute("REPLACE INTO move_horizon (id, time_ms) VALUES (1, ? + 1)", max(times_ms))


def expire_moves(db: sqlite3.Connection, now_ms: int) -> int | None:
    """Delete some expired rows, and return when the next step is due; None if no row is left.

    A file can pass through any folder, so the longest retention applies to all rows.
    """
    keep_ms = max(KEEP_MS, db.execute(_LONGEST_RETENTION).fetchone()[0])
    expired = [number for number, time_ms in db.execute(_OLDEST, (TRIM_ROWS,)) if time_ms + keep_ms <= now_ms]
    _trim(db, max(expired, default=0))
    oldest = db.execute(_OLDEST, (1,)).fetchone()
    if oldest is None:
        return None
    due_ms: int = oldest[1] + keep_ms
    # The retention may be shortened meanwhile.
    return due_ms if due_ms <= now_ms else min(due_ms + TRIM_INTERVAL_MS, now_ms + KEEP_MS)
