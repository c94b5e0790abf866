"""The names of removed nodes, so that a definition which excludes one stays valid."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable

from raftos.levels import REFUSALS_SINCE
from raftos.state.command import Rejected
from raftos.state.domain import Context
from raftos.state.limits import shown

MAX_FORMER_NAMES = 10_000
"""As many as a cluster may have nodes. Autoscaled hosts have new names, so the oldest are deleted."""

_ADD = "REPLACE INTO former_nodes (name, removed_ms) VALUES (?, ?)"
_TRIM = """
DELETE FROM former_nodes WHERE name IN
    (SELECT name FROM former_nodes ORDER BY removed_ms DESC, name DESC LIMIT -1 OFFSET ?)
"""
_KNOWN = """
SELECT 1 FROM agents WHERE name = ?1
UNION ALL SELECT 1 FROM former_nodes WHERE name = ?1
UNION ALL SELECT 1 FROM members WHERE name = ?1
UNION ALL SELECT 1 FROM members_removed WHERE name = ?1
LIMIT 1
"""


def add(db: sqlite3.Connection, name: str, context: Context) -> None:
    """Record the name of an agent whose record is being deleted."""
    if context.level >= REFUSALS_SINCE:
        db.execute(_ADD, (name, context.time_ms))
        db.execute(_TRIM, (MAX_FORMER_NAMES,))


def exclusion_rejection(db: sqlite3.Connection, excluded: Iterable[str], level: int) -> Rejected | None:
    """Reject an excluded name that no node has or had: the work would run on the node that was meant."""
    if level < REFUSALS_SINCE:
        return None
    for name in excluded:
        if db.execute(_KNOWN, (name,)).fetchone() is None:
            return Rejected(
                "invalid", f"there is no node {shown(name)} to exclude; `raftos node ls` lists the nodes"
            )
    return None
