"""Opens, extends and expires sessions. Their rows are those of their tasks."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

import msgspec

from raftos.levels import SESSIONS_SINCE
from raftos.state.command import MAX_ROWS, Ok, Rejected, Result
from raftos.state.domain import Context, Domain
from raftos.state.domains.access import memberships, principals
from raftos.state.domains.agents import AGENTS, ALL_LIMITS, ENFORCES, ISOLATED, PRIVATE_UIDS, TMUX
from raftos.state.domains.agents.domain import all_agents, with_labels
from raftos.state.domains.sessions import queries
from raftos.state.domains.sessions.types import (
    ANSWERS,
    MAX_DURATION_MS,
    ExpireSession,
    ExtendSession,
    ListSessions,
    OpenSession,
    SessionExtended,
    ShowSession,
)
from raftos.state.domains.tasks import Ending, Spec, Submit, amount_of, task_of
from raftos.state.domains.tasks.admission import Admission
from raftos.state.domains.tasks.apply import apply_submit
from raftos.state.domains.tasks.causes import Cause
from raftos.state.domains.tasks.instance import SessionOptions
from raftos.state.domains.tasks.lifecycle import Ended, cancel_submission
from raftos.state.domains.tasks.metering import meter
from raftos.state.domains.tasks.queries import submission_of

MAX_OPEN = MAX_ROWS
_SET_DURATION = "UPDATE submissions SET session_ms = ? WHERE id = ?"
_SET_REASON = "UPDATE submissions SET session_reason = ifnull(session_reason, ?) WHERE id = ?"
_COUNT = """
SELECT count(*) FROM submissions INDEXED BY submissions_sessions
WHERE session_ms IS NOT NULL AND ended_ms IS NULL
"""
_REMEDIES = {
    TMUX: "; install tmux on a node and restart its daemon",
    ISOLATED: "; add an agent that runs as root",
    ENFORCES: "; use --unenforced to run without kernel limits",
    PRIVATE_UIDS: "; set task_uid_base on a node, or use --unenforced to let other users' tasks enter it",
}


def apply_open(db: sqlite3.Connection, command: OpenSession, context: Context) -> Result:
    """Submit a session's task, unless no node could run it or a limit is reached."""
    context.count_rows(context.counts[AGENTS])  # The checks may read every node.
    origin = principals.caller_of(command.origin)
    if memberships.team_of_token(db, origin.principal):  # No limit or budget would apply to its session.
        return Rejected(
            "denied", "sessions are always personal, so a team's token has none; log in as a user"
        )
    where = {**command.where, TMUX: "yes"}
    if principals.needs_isolation(db, origin):
        where |= {ISOLATED: "yes"} if command.unenforced else {ISOLATED: "yes", PRIVATE_UIDS: "yes"}
    if not command.unenforced:
        where[ENFORCES] = ALL_LIMITS
        if _may_share_uid(db, where):
            where[PRIVATE_UIDS] = "yes"
    spec = msgspec.structs.replace(command.task_spec(), where=where)
    if obstacle := _obstacle(db, spec):
        return Rejected("conflict", f"no node can run this session: {obstacle}")
    if db.execute(_COUNT).fetchone()[0] >= MAX_OPEN:
        return Rejected("limit_reached", f"{MAX_OPEN} sessions are open; close one")
    if rejected := Admission(db, origin, context.level).check_session(command.duration_ms):
        return rejected
    options = SessionOptions(command.app, command.idle_ms, command.unenforced)
    result = apply_submit(db, Submit(spec, owner=command.owner, origin=origin), context, session=options)
    if isinstance(result, Rejected):
        return result
    db.execute(_SET_DURATION, (command.duration_ms, context.revision))
    return Ok(queries.detail(db, str(context.revision)))


def _may_share_uid(db: sqlite3.Connection, where: dict[str, str]) -> bool:
    """Whether a matching node runs the tasks of non-admins under the uid that the session would have."""
    return any(
        node.labels.get(ISOLATED) == "yes" and node.labels.get(PRIVATE_UIDS) != "yes"
        for node in with_labels(db, where)
    )


def _obstacle(db: sqlite3.Connection, spec: Spec) -> str | None:
    """Describe the first requirement that no node meets; return None if a node meets all.

    Busy and offline nodes count: a session waits for them.
    """
    for node in with_labels(db, spec.where):
        is_large = all(node.capacity.get(name, 0) >= amount for name, amount in spec.needs.items())
        if is_large and node.supported_level >= SESSIONS_SINCE:
            return None
    nodes = [node for node in all_agents(db) if node.supported_level >= SESSIONS_SINCE]
    if not nodes:
        return f"none with feature level {SESSIONS_SINCE} runs tasks; an upgraded node reaches it once idle"
    for label, value in spec.where.items():
        nodes = [node for node in nodes if {**node.labels, "node": node.name}.get(label) == value]
        if not nodes:
            return f"it needs the label {label}={value}{_REMEDIES.get(label, '')}"
    for name, amount in spec.needs.items():
        if (largest := max(node.capacity.get(name, 0) for node in nodes)) < amount:
            return f"it needs {amount_of(name, amount)}, and the largest match has {amount_of(name, largest)}"
        nodes = [node for node in nodes if node.capacity.get(name, 0) >= amount]
    return None


def apply_extend(db: sqlite3.Connection, command: ExtendSession, context: Context) -> Result:
    """Add to the duration of the caller's open session, within its limits."""
    if (record := queries.load(db, command.id)) is None:
        return Rejected("not_found", queries.missing(command.id))
    if not principals.is_owner(db, principals.caller_of(command.origin), record.origin):
        return Rejected("denied", f"only its owner can extend session {command.id}")
    if record.state not in {"pending", "running"}:
        return Rejected("conflict", f"session {command.id} is {record.state}; open a new one")
    if reason := principals.launch_rejection(db, record.origin):
        return Rejected("denied", f"session {command.id} cannot be extended: {reason}")
    if (duration_ms := record.duration_ms + command.duration_ms) > MAX_DURATION_MS:
        return Rejected("limit_reached", "a session lasts at most 30 days; extend it by less")
    if rejected := Admission(db, record.origin, context.level).check_session(duration_ms):
        return rejected
    db.execute(_SET_DURATION, (duration_ms, int(command.id)))
    context.emit(SessionExtended(str(int(command.id))))
    return Ok(queries.detail(db, command.id))


def apply_expire(db: sqlite3.Connection, command: ExpireSession, context: Context) -> Result:
    """Close a session whose time or budget is used up, or whose node is lost."""
    record = queries.load(db, command.id)
    if record is None or not (reason := queries.reason_to_close(db, record, context.time_ms)):
        return Rejected("conflict", f"session {command.id} is not due to close")
    db.execute(_SET_REASON, (reason, int(command.id)))
    if reason == queries.NODE_LOST:
        lost = Ending(record.node, task_of(command.id), record.attempt, reason=reason, cause=Cause.UNOBSERVED)
        meter(db, [lost], context)
        ended = Ended(db, context)
        ended.attempt(lost)
        ended.flush()
    else:
        cancel_submission(db, int(command.id), 1, reason, context)
    return Ok(queries.detail(db, command.id))


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each open session that has no options or no owner."""
    for session in queries.session_ids(db, ListSessions()):
        kept = submission_of(db, session)
        if kept.session is None or kept.origin is None:
            yield f"session {session} has no options or no owner"


DOMAIN = Domain(
    name="sessions",
    commands={OpenSession: apply_open, ExtendSession: apply_extend, ExpireSession: apply_expire},
    queries={ShowSession: queries.show, ListSessions: queries.list_sessions},
    answers=ANSWERS,
    events=(SessionExtended,),
    grows={OpenSession: lambda _: True},
    due=queries.due,
    check=check,
)
