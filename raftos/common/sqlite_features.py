"""Checks that Python's SQLite library can open a member's state. Agents and most clients need no SQLite."""

from __future__ import annotations

import sqlite3
import sys
from contextlib import closing

from raftos.errors import StartupError

MIN_VERSION = (3, 37)
"""The first version with `STRICT` tables."""
REMEDY = (
    "install raftos on a Python with its own SQLite, such as conda-forge's: "
    "`micromamba create -p /opt/raftos -c conda-forge python=3.13 pip`; see 'Installation' in the manual"
)


def require_sqlite() -> None:
    """Raise StartupError if the state's schema cannot be read or created."""
    if sqlite3.sqlite_version_info < MIN_VERSION:
        raise StartupError(_message(f"is older than {'.'.join(map(str, MIN_VERSION))}"))
    if not _supports("CREATE VIRTUAL TABLE probe USING fts5 (text)"):
        raise StartupError(_message("was built without FTS5"))


def sqlite_warning() -> str | None:
    """Describe a missing feature that only some queries need. JSON was optional before SQLite 3.38."""
    if _supports("SELECT value FROM json_each('[]')"):
        return None
    return _message("was built without JSON, so some chat and file queries fail")


def _supports(statement: str) -> bool:
    with closing(sqlite3.connect(":memory:")) as db:
        try:
            db.execute(statement)
        except sqlite3.OperationalError:
            return False
    return True


def _message(problem: str) -> str:
    return f"SQLite {sqlite3.sqlite_version}, which {sys.executable} uses, {problem}; {REMEDY}"
