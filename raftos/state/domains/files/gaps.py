"""Finds the version that a file had at a time, and knows when that version is no longer retained.

A version's `gap_ms` is the time before it that dropped versions covered. If versions 1, 2 and 3 were written
at 10, 20 and 50, and version 2 expires first, version 3 gets a gap of 30. The file's state at 40 is then
unknown, instead of version 1. Rows from before level 9 have NULL, and there a skipped number counts as a gap.
"""

from __future__ import annotations

import sqlite3

from raftos.levels import RESTORE_AT_SINCE
from raftos.state.domain import Context

NOT_RETAINED = -1

_GAP_START = """
SELECT CASE WHEN gap_ms IS NOT NULL THEN time_ms - gap_ms
    WHEN version = 1 OR EXISTS (SELECT 1 FROM file_versions WHERE file = ?1 AND version = v.version - 1)
    THEN time_ms ELSE 0 END
FROM file_versions AS v WHERE file = ?1 AND version >= ?2 ORDER BY version LIMIT 1
"""
_WIDEN = f"""
UPDATE file_versions SET gap_ms = time_ms - ({_GAP_START})
WHERE file = ?1 AND version = (SELECT min(version) FROM file_versions WHERE file = ?1 AND version > ?3)
"""  # noqa: S608 - constants only
_BEFORE = """
SELECT version, content FROM file_versions WHERE file = ? AND time_ms < ? ORDER BY version DESC LIMIT 1
"""


def record_gap(db: sqlite3.Connection, file: int, first: int, last: int, context: Context) -> None:
    """Record that the versions `first` to `last` are no longer retained. Call it before dropping them."""
    if context.level >= RESTORE_AT_SINCE:
        db.execute(_WIDEN, (file, first, last))


def replaced_at_ms(db: sqlite3.Connection, file: int, version: int) -> int | None:
    """The cluster time at which a version was replaced or deleted; None if it is the newest."""
    following = db.execute(_GAP_START, (file, version + 1)).fetchone()
    return following[0] if following else None


def version_before(db: sqlite3.Connection, file: int, time_ms: int) -> int:
    """The file's version just before a cluster time; 0 if it did not exist then, or NOT_RETAINED."""
    version, content = db.execute(_BEFORE, (file, time_ms)).fetchone() or (0, 0)
    following = db.execute(_GAP_START, (file, version + 1)).fetchone()
    if following and following[0] < time_ms:
        return NOT_RETAINED
    return version if content else 0
