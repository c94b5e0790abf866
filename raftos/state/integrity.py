"""Checks the structure of a state file: its pages, trees and indexes."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable

from raftos.state.storage import is_damage, require_completed

_UNCHECKED = "attempt to write a readonly database"
"""SQLite 3.44.0 to 3.45.0 cannot check a search index on a read-only connection, and calls that a fault."""


class DamagedState(sqlite3.DatabaseError):
    """A state failed its integrity check, or has a record that cannot be decoded."""

    sqlite_errorcode = sqlite3.SQLITE_CORRUPT


def find_damage(db: sqlite3.Connection) -> str | None:
    """Return the first structural fault of a database, or None.

    Raises sqlite3.Error if it cannot be read now.
    """
    try:
        verdicts = [str(verdict) for (verdict,) in db.execute("PRAGMA integrity_check(2)")]
    except sqlite3.DatabaseError as error:
        if not is_damage(error):
            raise
        return str(error)
    require_completed(verdicts)
    return first_fault(verdicts)


def first_fault(verdicts: Iterable[str]) -> str | None:
    """Return the first result of `PRAGMA integrity_check` that means damage."""
    faults = (each for each in verdicts if each != "ok" and not each.endswith(_UNCHECKED))
    return next((each.splitlines()[-1] for each in faults), None)
