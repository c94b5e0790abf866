"""What the machine counts, and how much of it there may be.

A tally is a named number that commands change: how many keys there are, how many bytes are kept. It
follows the log exactly, so a limit on it refuses the same command on every member. In memory it is a
dictionary; what a turn changed is saved with the turn, in one row for each tally.

| tally             | counts                                                             |
|-------------------|--------------------------------------------------------------------|
| `state.bytes`     | what users keep: keys, values, texts, and a little for each row    |
| `events.dropped`  | the last revision whose events are no longer kept                  |
| `cluster.level`   | the feature level that is enabled, 0 before the first was          |
| `cluster.term`    | the term of the leader that plans; see the domain `agents`         |
| `clock.ahead`     | how far the wall clocks are ahead of cluster time; `state/clock.py` |
| `kv.keys`, ...    | what a domain names in `Domain.tallies`                            |

A tally whose limit is `UNLIMITED` is bookkeeping. Every other limit is a quota: operators list and set it,
once the feature level that the tally came with is enabled. So members of two versions know the same quotas.

Once `state.bytes` has reached its limit, commands that store something (`Domain.grows`) are refused as
`no_space`; reads and deletes go on, and writes again as soon as something was deleted. A command that is
taken may exceed the limit by its own size.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from raftos.levels import FIRST_LEVEL

if TYPE_CHECKING:
    import sqlite3  # Clients name quotas, and need no SQLite.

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
CLUSTER_LEVEL = "cluster.level"
CLOCK_AHEAD = "clock.ahead"
LEADING_TERM = "cluster.term"
SCHEDULING = "tasks.scheduling"
"""A quota that only a state restored from a backup has. While its limit is 0, the leader assigns no task."""
MAX_STATE_BYTES = 8 * 2**30
ROW_BYTES = 64
"""What a row costs besides the user's own bytes, roughly."""

UNLIMITED = 2**62


class Tally(NamedTuple):
    """Something counted, as a domain declares it."""

    most: int = UNLIMITED
    """How much there may be until an operator says otherwise."""
    since: int = FIRST_LEVEL
    """The feature level it came with."""


DEFAULTS: Mapping[str, Tally] = {
    STATE_BYTES: Tally(MAX_STATE_BYTES),
    EVENTS_DROPPED: Tally(),
    CLUSTER_LEVEL: Tally(),
    CLOCK_AHEAD: Tally(),
    LEADING_TERM: Tally(),
}

_LOAD = "SELECT name, value, most FROM tallies"
_ADD = "INSERT OR IGNORE INTO tallies VALUES (?, 0, ?, ?)"
_SAVE = "UPDATE tallies SET value = ?, most = ? WHERE name = ?"


def enabled_level(db: sqlite3.Connection) -> int:
    """The enabled feature level, for queries; apply functions use `Context.level`."""
    row = db.execute("SELECT value FROM tallies WHERE name = ?", (CLUSTER_LEVEL,)).fetchone()
    return max(row[0] if row else 0, FIRST_LEVEL)


class Tallies:
    """The tallies of one machine, in the middle of a turn and as they were saved."""

    def __init__(self, db: sqlite3.Connection, declared: Mapping[str, Tally]) -> None:
        db.executemany(_ADD, sorted((name, *tally) for name, tally in {**DEFAULTS, **declared}.items()))
        self._db = db
        self.values: dict[str, int] = {}
        self.most: dict[str, int] = {}
        for name, value, most in db.execute(_LOAD):
            self.values[name] = value
            self.most[name] = most
        self._saved = self.written = self.copy()
        """As committed, and as in the open transaction."""

    def save(self) -> None:
        """Write what the turn changed."""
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
        self._saved = self.written = self.copy()

    def rollback(self) -> None:
        self.restore(self._saved)
        self.written = self._saved

    def copy(self) -> tuple[dict[str, int], dict[str, int]]:
        return dict(self.values), dict(self.most)

    def restore(self, copied: tuple[dict[str, int], dict[str, int]]) -> None:
        # In place: the context of a turn holds both.
        values, most = copied
        self.values.clear()
        self.values.update(values)
        self.most.clear()
        self.most.update(most)
