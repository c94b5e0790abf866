"""Who drained a node, when, why, and until when its tasks may run.

A drain belongs to the node's name. It outlasts the node's removal, so that a replacement starts drained.
"""

from __future__ import annotations

import sqlite3

from raftos.levels import DRAINS_SINCE
from raftos.state.clock import wall_of
from raftos.state.domain import Context
from raftos.state.domains.agents.types import Drain, DrainStatus
from raftos.state.tally import enabled_level

KEPT_MS = 30 * 86_400_000
"""How long the drain of a removed node is kept: enough to replace a host, but names get reused."""

_SHOW = f"""
SELECT begun_by, {wall_of("since_ms")}, reason, {wall_of("since_ms")} + deadline_ms - since_ms
FROM agent_drains WHERE name = ?
"""  # noqa: S608 - constants only
_BEGIN = "INSERT OR IGNORE INTO agent_drains (name, begun_by, since_ms, reason) VALUES (?, ?, ?, '')"
_CHANGE = """
UPDATE agent_drains SET reason = ifnull(?, reason), deadline_ms = ifnull(?, deadline_ms) WHERE name = ?
"""
_REMOVED = """
INSERT INTO agent_drains (name, begun_by, reason, removed_ms) VALUES (?1, '', '', ?2)
ON CONFLICT (name) DO UPDATE SET removed_ms = ?2
"""
_RETURNED = "UPDATE agent_drains SET removed_ms = NULL WHERE name = ?"
_EXPIRE = "DELETE FROM agent_drains WHERE removed_ms <= ?"
_OVERDUE = "SELECT name FROM agent_drains WHERE deadline_ms <= ? AND removed_ms IS NULL ORDER BY name"


def status_of(db: sqlite3.Connection, name: str) -> DrainStatus | None:
    """Return the details of a drain; None for one that began before they were recorded."""
    row = db.execute(_SHOW, (name,)).fetchone() if enabled_level(db) >= DRAINS_SINCE else None
    return DrainStatus(*row) if row else None


def begin(db: sqlite3.Connection, command: Drain, context: Context) -> None:
    """Record a drain. Repeating it changes only the reason and the deadline that are given."""
    if context.level >= DRAINS_SINCE:
        deadline_ms = None if command.deadline_ms is None else context.time_ms + command.deadline_ms
        db.execute(_BEGIN, (command.name, command.by, context.time_ms))
        db.execute(_CHANGE, (command.reason, deadline_ms, command.name))


def end(db: sqlite3.Connection, name: str, context: Context) -> bool:
    """Delete a drain, and return whether there was one."""
    if context.level < DRAINS_SINCE:
        return False
    return db.execute("DELETE FROM agent_drains WHERE name = ?", (name,)).rowcount > 0


def keep_after_removal(db: sqlite3.Connection, name: str, context: Context) -> None:
    if context.level >= DRAINS_SINCE:
        db.execute(_EXPIRE, (context.time_ms - KEPT_MS,))
        db.execute(_REMOVED, (name, context.time_ms))


def inherit(db: sqlite3.Connection, name: str, context: Context) -> bool:
    """Give a new node the drain of a removed one with its name, and return whether there is one."""
    if context.level < DRAINS_SINCE:
        return False
    db.execute(_EXPIRE, (context.time_ms - KEPT_MS,))
    return db.execute(_RETURNED, (name,)).rowcount > 0


def overdue(db: sqlite3.Connection, now_ms: int) -> list[str]:
    """Return the nodes whose drain has passed its deadline."""
    return [name for (name,) in db.execute(_OVERDUE, (now_ms,))]
