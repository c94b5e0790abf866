"""Converts between cluster time and wall-clock time.

The state stores cluster time, which never jumps and governs leases. It stops while no member runs, so it
would show users wrong dates afterwards. Each entry therefore also carries the leader's wall-clock time, and
every change of the offset between the two is recorded:

| from_ms       | ahead_ms |                                            |
|---------------|----------|--------------------------------------------|
| 0             | 0        | cluster time starts at wall-clock time     |
| 1763700000000 | 78000    | all members were down for 78 seconds       |

Times shown to users are converted to wall-clock time: by `wall_of(column)` in SQL, and by `Context.wall_of`
in a command's result. No decision depends on it, because a wall clock may be set at any time.
"""

from __future__ import annotations

import sqlite3
from collections.abc import MutableMapping

from raftos.state.tally import CLOCK_AHEAD

SCHEMA = """
CREATE TABLE IF NOT EXISTS clock (from_ms INTEGER PRIMARY KEY, ahead_ms INTEGER NOT NULL) STRICT;
INSERT OR IGNORE INTO clock VALUES (0, 0);
"""

DIFFERENCE_MS = 200
"""The smallest change of the offset between wall-clock time and cluster time that is recorded; a smaller
change is ignored as drift.
"""
LAST_DATE_MS = 253_402_300_799_999
"""The latest wall-clock time that is accepted: the end of the year 9999."""
CORRECTION_MS = 60_000
"""A clock that is set back by more than this is taken to have been wrong before."""
MAX_OFFSETS = 1_000
"""The number of clock offset changes retained; older times are shown as cluster time."""

_RECORD_OFFSET = "INSERT OR REPLACE INTO clock (from_ms, ahead_ms) VALUES (?, ?)"
_TRIM_OFFSETS = """
DELETE FROM clock WHERE from_ms IN
    (SELECT from_ms FROM clock WHERE from_ms > 0 ORDER BY from_ms DESC LIMIT -1 OFFSET ?)
"""
_PERIODS = f"""
WITH periods AS (
    SELECT from_ms, ahead_ms, lead(from_ms, 1, 1 << 62) OVER (ORDER BY from_ms) AS until_ms,
        ahead_ms - first_value(ahead_ms) OVER (ORDER BY from_ms DESC) > {CORRECTION_MS} AS is_wrong
    FROM clock
), corrected AS (
    SELECT lag(until_ms, 1, 0) OVER (ORDER BY from_ms) AS from_ms, ahead_ms, until_ms
    FROM periods WHERE NOT is_wrong
)
"""  # noqa: S608 - a constant
"""A period in which the clock was ahead, and has been set back since, gets the offset of the next one."""
_EARLIEST = "SELECT min(max(from_ms, ?1 - ahead_ms)) FROM corrected WHERE ?1 - ahead_ms < until_ms"
_LOWEST = "SELECT min(max(from_ms, ?1) + ahead_ms) FROM periods WHERE ?1 < until_ms"
_CORRECTED = """
SELECT ?1 - periods.ahead_ms + corrected.ahead_ms FROM periods, corrected, machine
WHERE ?1 - periods.ahead_ms BETWEEN periods.from_ms AND min(periods.until_ms - 1, machine.time_ms)
    AND periods.until_ms <= corrected.until_ms
ORDER BY periods.from_ms DESC, corrected.until_ms LIMIT 1
"""


def note(db: sqlite3.Connection, counts: MutableMapping[str, int], time_ms: int, wall_ms: int) -> None:
    """Record the wall clock's offset from cluster time, if it has changed and `wall_ms` is a valid date.

    Call it only when cluster time has advanced; otherwise it would change the date of earlier records that
    have the same cluster time.
    """
    ahead_ms = wall_ms - time_ms
    if abs(ahead_ms - counts[CLOCK_AHEAD]) >= DIFFERENCE_MS and 0 <= wall_ms <= LAST_DATE_MS:
        counts[CLOCK_AHEAD] = ahead_ms
        db.execute(_RECORD_OFFSET, (time_ms, ahead_ms))
        db.execute(_TRIM_OFFSETS, (MAX_OFFSETS,))


def wall_of(time_ms: str) -> str:
    """Return SQL that converts the SQL expression `time_ms` from cluster time to wall-clock time."""
    return (
        # The interpolated SQL contains no user input.
        f"{time_ms} + (SELECT ahead_ms FROM clock WHERE from_ms <= {time_ms} "  # noqa: S608
        "ORDER BY from_ms DESC LIMIT 1)"
    )


def cluster_time_of(db: sqlite3.Connection, wall_ms: int) -> int:
    """Return the earliest cluster time at which the corrected wall-clock time was at least `wall_ms`."""
    (time_ms,) = db.execute(_PERIODS + _EARLIEST, (wall_ms,)).fetchone()
    return int(time_ms)


def earliest_date_since(db: sqlite3.Connection, time_ms: int) -> int:
    """Return the lowest wall-clock time that anything written since a cluster time can show."""
    (wall_ms,) = db.execute(_PERIODS + _LOWEST, (time_ms,)).fetchone()
    return int(wall_ms)


def corrected(db: sqlite3.Connection, wall_ms: int) -> int:
    """Return the true date of a stored wall-clock time, if the clock was ahead then. Not for apply."""
    row = db.execute(_PERIODS + _CORRECTED, (wall_ms,)).fetchone()
    return int(row[0]) if row else wall_ms
