"""Enables every feature level on a state machine, as happens shortly after bootstrap."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from hashlib import sha256

from raftos.levels import LEVEL
from raftos.state.machine import Machine
from raftos.state.migrations import migrate
from raftos.state.tally import CLUSTER_LEVEL

_migrated: dict[tuple[int, bytes], bytes] = {}
"""Migrated databases, by level and the hash of their content before. A copy is faster than a migration."""


def enabled(machine: Machine, level: int | None = None) -> Machine:
    """Enable a feature level directly, without log entries, and return the state machine."""
    _migrate(machine._db, level := level or LEVEL)
    machine._writer.tallies.values[CLUSTER_LEVEL] = level
    machine._db.execute("BEGIN")
    machine._writer.tallies.save()
    machine._db.execute("COMMIT")
    machine._writer.tallies.commit()
    return machine


def _migrate(db: sqlite3.Connection, level: int) -> None:
    key = level, sha256(db.serialize()).digest()
    if key in _migrated:
        with closing(sqlite3.connect(":memory:")) as template:
            template.deserialize(_migrated[key])
            template.backup(db)
    else:
        db.execute("BEGIN")
        migrate(db, level)
        db.execute("COMMIT")
        content = db.serialize()
        _migrated[key] = content[:18] + b"\1\1" + content[20:]  # A database in memory cannot be in WAL mode.
