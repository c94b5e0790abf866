"""Checks the structure of a state file: its pages, trees and indexes."""

from __future__ import annotations

import sqlite3

from raftos.state.storage import is_damage


def find_damage(db: sqlite3.Connection) -> str | None:
    """The first structural fault of a database, or None. Raises sqlite3.Error if it cannot be read now."""
    try:
        [(verdict,)] = db.execute("PRAGMA integrity_check(1)")
    except sqlite3.DatabaseError as error:
        if not is_damage(error):
            raise
        return str(error)
    return None if verdict == "ok" else str(verdict).splitlines()[-1]
