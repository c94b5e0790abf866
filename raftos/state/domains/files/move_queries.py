"""Reads the history of moves: answers `files.moves`, and finds the path that a file had at a time."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.state.clock import cluster_time_of, wall_of
from raftos.state.domains.files.gaps import NOT_RETAINED
from raftos.state.domains.files.moves import Moment, last_arrival
from raftos.state.domains.files.restore_types import ListMoves, PastMove, PastMoves

_MOVES = f"""
SELECT id, path, destination, {wall_of("time_ms")} FROM file_moves
WHERE id > ?1 AND time_ms >= ?2 AND path <> destination AND 1 IN (
    instr(path || '/', ?3), instr(?3, path || '/'),
    instr(destination || '/', ?3), instr(?3, destination || '/')
)
ORDER BY id LIMIT ?4
"""  # noqa: S608 - constants only
_MERGES = """
SELECT path, time_ms, revision, source, content, written_ms, gap_ms FROM file_moves
WHERE target = ? AND time_ms >= ?
"""
_VERSION_WITH = """
SELECT version FROM file_versions WHERE file = ? AND content = ? AND time_ms >= ? ORDER BY version LIMIT 1
"""


def list_moves(db: sqlite3.Connection, query: ListMoves) -> PastMoves:
    """Return a page of the moves since a time that affect a path."""
    at_ms = cluster_time_of(db, query.at_ms)
    rows = db.execute(
        _MOVES, (query.after, at_ms, query.path.removesuffix("/") + "/", query.limit)
    ).fetchall()
    return PastMoves(
        items=[PastMove(path, to, moved_ms) for _, path, to, moved_ms in rows],
        is_complete=not db.execute("SELECT 1 FROM move_horizon WHERE time_ms > ?", (at_ms,)).fetchone(),
        next=rows[-1][0] if len(rows) == query.limit else None,
    )


def path_before(db: sqlite3.Connection, path: str, seen: Moment, at_ms: int) -> str | None:
    """Trace what was at `path` until `seen` back to its path just before `at_ms`; None if in the trash.

    The result is meaningless for a file or folder that was created later.
    """
    while seen.time_ms >= at_ms:
        arrival = last_arrival(db, path, seen)
        if arrival is None or arrival.arrived.time_ms < at_ms:
            return path
        path = arrival.former_path
        seen = arrival.left
    return None


def merged_into(db: sqlite3.Connection, file: int, at_ms: int) -> Iterator[tuple[str | None, int]]:
    """Yield the path that each file merged into this one had at a time, and the version with its contents."""
    targets = [file]
    while targets:
        for row in db.execute(_MERGES, (targets.pop(), at_ms)).fetchall():
            path, time_ms, revision, source, content, written_ms, gap_ms = row
            targets.append(source)
            if written_ms - gap_ms < at_ms:
                stored = db.execute(_VERSION_WITH, (file, content, time_ms)).fetchone()
                version = stored[0] if stored and written_ms < at_ms else NOT_RETAINED
                yield path_before(db, path, Moment(time_ms, revision), at_ms), version
