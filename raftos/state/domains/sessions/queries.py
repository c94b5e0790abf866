"""Reads sessions, which are the submissions that have a `session_ms`, and finds those that must close."""

from __future__ import annotations

import sqlite3
from typing import NamedTuple

from raftos.errors import NotFound
from raftos.levels import SESSIONS_SINCE
from raftos.state.clock import wall_of
from raftos.state.command import Command
from raftos.state.domains.access import Origin, principals
from raftos.state.domains.sessions.types import (
    ExpireSession,
    ListSessions,
    SessionDetail,
    SessionPage,
    SessionState,
    ShowSession,
)
from raftos.state.domains.tasks import ASSIGNED, NUMBER_BITS, PENDING, RUNNING, STOPPING, Show, metering
from raftos.state.domains.tasks import queries as tasks
from raftos.state.domains.tasks.instance import SessionOptions
from raftos.state.domains.tasks.lifecycle import decode_kept
from raftos.state.domains.tasks.naming import Numbers, owned_by
from raftos.state.limits import MAX_COLUMN
from raftos.state.tally import enabled_level

LOST_AFTER_MS = 5 * 60_000
# These reasons are stored, so their text never changes.
EXPIRED = "it reached its time limit"
OVER_BUDGET = "its owner's budget is exhausted"
NODE_LOST = "its node was lost"

_STATES: dict[int, SessionState] = {
    PENDING: "pending",
    ASSIGNED: "pending",
    RUNNING: "running",
    STOPPING: "closing",
}
_LOAD = f"""
SELECT kept, state, node, attempt, since_ms, session_ms, session_reason
FROM submissions JOIN tasks ON tasks.id = submissions.id << {NUMBER_BITS}
WHERE submissions.id = ? AND session_ms IS NOT NULL
"""
_LIST = """
SELECT id FROM submissions INDEXED BY submissions_sessions
WHERE session_ms IS NOT NULL AND (? OR ended_ms IS NULL) AND id < ? AND {} ORDER BY id DESC LIMIT ?
"""
_MAY_CLOSE = f"""
SELECT CAST(submissions.id AS TEXT) FROM submissions INDEXED BY submissions_sessions
    CROSS JOIN tasks ON tasks.id = submissions.id << {NUMBER_BITS}
WHERE session_ms IS NOT NULL AND ended_ms IS NULL AND state IN ({RUNNING}, {STOPPING}) AND (
    since_ms + session_ms <= ? OR (SELECT state FROM agents WHERE name = node) IS NOT 'alive'
    OR principal IN (SELECT principal_number FROM budgets WHERE exhausted_ms IS NOT NULL))
"""
_REACHABLE = "SELECT 1 FROM agents WHERE name = ? AND (state != 'down' OR since_ms > ?)"


class SessionRecord(NamedTuple):
    origin: Origin
    options: SessionOptions
    state: SessionState
    node: str
    attempt: int
    since_ms: int
    duration_ms: int
    reason: str | None


def load(db: sqlite3.Connection, session: str) -> SessionRecord | None:
    """Return the record of the session with this id, or None."""
    if (row := db.execute(_LOAD, (int(session),)).fetchone()) is None:
        return None
    blob, state, *columns = row
    kept = decode_kept(blob)
    assert kept.origin is not None
    assert kept.session is not None
    return SessionRecord(kept.origin, kept.session, _STATES.get(state, "closed"), *columns)


def missing(session: str) -> str:
    """Return the error message for an unknown session."""
    return f"there is no session {session}; `raftos session ls` lists them"


def _deadline(db: sqlite3.Connection, record: SessionRecord) -> tuple[int, str]:
    """The cluster time at which a running session closes, and why."""
    expiry = record.since_ms + record.duration_ms, EXPIRED
    closing_ms = metering.closing_ms(db, record.origin.principal)
    return expiry if closing_ms is None else min(expiry, (closing_ms, OVER_BUDGET))


def reason_to_close(db: sqlite3.Connection, record: SessionRecord, now_ms: int) -> str | None:
    """Return why a session must close at `now_ms`, or None if it may continue."""
    if record.state not in {"running", "closing"}:
        return None
    if not db.execute(_REACHABLE, (record.node, now_ms - LOST_AFTER_MS)).fetchone():
        return NODE_LOST
    deadline_ms, reason = _deadline(db, record)
    return reason if record.state == "running" and deadline_ms <= now_ms else None


def show(db: sqlite3.Connection, query: ShowSession) -> SessionDetail:
    """Describe a session, at any feature level. Raises NotFound."""
    if enabled_level(db) < SESSIONS_SINCE:
        raise NotFound(missing(query.id))
    return detail(db, query.id)


def detail(db: sqlite3.Connection, session: str) -> SessionDetail:
    """Describe a session, with its deadline and the reason for its state. Raises NotFound."""
    if (record := load(db, session)) is None:
        raise NotFound(missing(session))
    task = tasks.show(db, Show(session))
    principal = record.origin.principal
    deadline_ms, cause = _deadline(db, record)
    [(closes_ms,)] = db.execute(f"SELECT {wall_of('?1')}", (deadline_ms,))
    closed = f"it was closed by {task.cancelled_by}" if task.cancelled_by else "it was closed"
    usual = {"succeeded": "its last window was closed", "cancelled": closed}.get(task.state, "")
    return SessionDetail(
        id=task.id,
        state=record.state,
        owner=task.owner,
        principal=principal if principals.belongs_to(db, record.origin, principal) else None,
        node=task.node,
        app=record.options.app,
        needs=task.needs,
        ports=task.ports,
        duration_ms=record.duration_ms,
        idle_ms=record.options.idle_ms,
        unenforced=record.options.unenforced,
        closes_ms=closes_ms if record.state == "running" else None,
        over_budget=cause == OVER_BUDGET,
        reason=record.reason or task.waits_for or task.reason or usual,
    )


def session_ids(db: sqlite3.Connection, query: ListSessions, owners: Numbers = None) -> list[str]:
    """Return the ids of a page of sessions, newest first, and one extra id if more follow."""
    if enabled_level(db) < SESSIONS_SINCE:
        return []
    values = query.closed, int(query.cursor or MAX_COLUMN), query.limit + 1
    return [str(number) for (number,) in db.execute(_LIST.format(owned_by(owners)), values)]


def list_sessions(db: sqlite3.Connection, query: ListSessions, owners: Numbers = None) -> SessionPage:
    ids = session_ids(db, query, owners)
    items = [detail(db, each) for each in ids[: query.limit] if load(db, each)]
    return SessionPage(items, ids[-2] if len(ids) > query.limit else None)


def due(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    """Return a command for each session that must close at `now_ms`."""
    return [
        ExpireSession(each)
        for (each,) in (db.execute(_MAY_CLOSE, (now_ms,)) if enabled_level(db) >= SESSIONS_SINCE else ())
        if (record := load(db, each)) and reason_to_close(db, record, now_ms)
    ]
