"""Tallies: replicated counters and their limits.

A tally is a named number that commands update, such as the number of keys. It depends only on the log, so its
limit rejects the same command on every member. Tallies are cached in a dictionary, and those that changed are
written before the next read or commit, one row each. Commands must therefore read them from `Context.counts`.

| tally             | value                                                                |
|-------------------|----------------------------------------------------------------------|
| `state.bytes`     | bytes of user data (keys, values, texts), plus an overhead per row   |
| `events.dropped`  | the last revision whose events have expired                          |
| `events.resumed`  | the revision at which the last restore or recovery continued         |
| `cluster.level`   | the enabled feature level; 0 until one is enabled                    |
| `cluster.term`    | the term of the leader that runs the planners; see domain `agents`   |
| `clock.ahead`     | the offset of wall-clock time from cluster time; `state/clock.py`    |
| `requests.spent`  | evicted request ids that are ahead of the horizon; `state/dedup.py`  |
| `kv.keys`, ...    | declared by a domain in `Domain.tallies`                             |

A tally whose limit is `UNLIMITED` is bookkeeping. Every other limit is a quota. Operators can list and set a
quota once the feature level that introduced it is enabled, so members of different versions agree on which
quotas exist.

Once `state.bytes` has reached its limit, commands that store data (`Domain.grows`) are rejected as
`no_space`. Reads and deletes continue, and writes resume as soon as space is freed. An accepted command may
exceed the limit by its own size.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from raftos.levels import FIRST_LEVEL, WALL_CLOCK_IDS_SINCE

if TYPE_CHECKING:
    import sqlite3  # Clients import the quota names from here, and should not load SQLite.

SCHEMA = """
CREATE TABLE IF NOT EXISTS tallies (
    name TEXT PRIMARY KEY,
    value INTEGER NOT NULL,
    most INTEGER NOT NULL,
    since INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
"""

STATE_BYTES = "state.bytes"
EVENTS_DROPPED = "events.dropped"
EVENTS_RESUMED = "events.resumed"
EPOCH_MS = 1_735_689_600_000
REVISIONS_PER_MS = 5
"""A restore or a recovery resumes at this multiple of the time since `EPOCH_MS`; see `recovery`."""
SKIPPED = 1_000_000_000
"""The step of the revision in a restore or a recovery if the clock is wrong.

etcd's documentation advises it: a week of 1,600 writes per second.
"""
CLUSTER_LEVEL = "cluster.level"
CLOCK_AHEAD = "clock.ahead"
LEADING_TERM = "cluster.term"
SPENT = "requests.spent"
SCHEDULING = "tasks.scheduling"
"""The name of the quota that pauses scheduling: while its limit is 0, the leader assigns no task. It exists
only in a state restored from a backup.
"""
MAX_STATE_BYTES = 8 * 2**30
MAX_SPENT = 10_000_000
ROW_BYTES = 64
"""The approximate overhead of one database row, counted toward the storage quota in addition to user data."""

UNLIMITED = 2**62


class Tally(NamedTuple):
    """The declaration of a replicated counter."""

    most: int = UNLIMITED
    """The counter's default limit (quota), which an operator can change."""
    since: int = FIRST_LEVEL
    """The feature level that introduced the counter."""


DEFAULTS: Mapping[str, Tally] = {
    STATE_BYTES: Tally(MAX_STATE_BYTES),
    EVENTS_DROPPED: Tally(),
    EVENTS_RESUMED: Tally(),
    CLUSTER_LEVEL: Tally(),
    CLOCK_AHEAD: Tally(),
    LEADING_TERM: Tally(),
    SPENT: Tally(MAX_SPENT, WALL_CLOCK_IDS_SINCE),
}

_LOAD = "SELECT name, value, most FROM tallies"
_ADD = "INSERT OR IGNORE INTO tallies (name, value, most, since) VALUES (?, 0, ?, ?)"
_SAVE = "UPDATE tallies SET value = ?, most = ? WHERE name = ?"


def stored_value(db: sqlite3.Connection, name: str) -> int:
    """Return a tally's value, for code that has no `Context`."""
    row = db.execute("SELECT value FROM tallies WHERE name = ?", (name,)).fetchone()
    return int(row[0]) if row else 0


def enabled_level(db: sqlite3.Connection) -> int:
    """Return the enabled feature level, for code that has no `Context`."""
    return max(stored_value(db, CLUSTER_LEVEL), FIRST_LEVEL)


class Tallies:
    """The values and limits of the replicated counters, with their committed state for rollback."""

    def __init__(self, db: sqlite3.Connection, declared: Mapping[str, Tally]) -> None:
        db.executemany(_ADD, sorted((name, *tally) for name, tally in {**DEFAULTS, **declared}.items()))
        self._db = db
        self.values: dict[str, int] = {}
        self.most: dict[str, int] = {}
        for name, value, most in db.execute(_LOAD):
            self.values[name] = value
            self.most[name] = most
        self._saved = self.written = self.copy()
        """Copies of the counters as committed (`_saved`) and as written in the open transaction
        (`written`).
        """

    def save(self) -> None:
        """Write the replicated counters that changed to SQLite, in the open transaction."""
        values, most = self.written
        if self.values != values or self.most != most:
            changed = [
                (self.values[name], limit, name)
                for name, limit in self.most.items()
                if self.values[name] != values[name] or limit != most[name]
            ]
            self._db.executemany(_SAVE, changed)
            self.written = self.copy()

    def commit(self) -> None:
        """Make the current counters those that `rollback` returns to."""
        self._saved = self.written = self.copy()

    def rollback(self) -> None:
        """Return the counters to their last committed values."""
        self.restore(self._saved)
        self.written = self._saved

    def copy(self) -> tuple[dict[str, int], dict[str, int]]:
        """Return copies of the values and of the limits, for `restore`."""
        return dict(self.values), dict(self.most)

    def restore(self, copied: tuple[dict[str, int], dict[str, int]]) -> None:
        """Set the values and the limits to an earlier result of `copy`."""
        # Update `self.values` and `self.most` in place, because the code that is applying log entries holds
        # references to both dictionaries.
        values, most = copied
        self.values.clear()
        self.values.update(values)
        self.most.clear()
        self.most.update(most)
