"""The kind and name of a submission, and the search for submissions by them.

From `NAMES_SINCE`, both are stored in indexed columns, so `identity_of` is part of that feature level.
Earlier submissions have no such columns, and are matched by decoding them.
"""

from __future__ import annotations

import heapq
import re
import sqlite3
from collections.abc import Collection, Generator
from contextlib import ExitStack, closing
from typing import NamedTuple

from raftos.levels import ARCHIVE_SINCE, NAMES_SINCE, OWN_NAMES_SINCE
from raftos.state.domains.access import Origin, principals
from raftos.state.domains.tasks.job_commands import default_name, program_name
from raftos.state.domains.tasks.lifecycle import StoredSubmission, decode_kept
from raftos.state.domains.tasks.spec import (
    ASSIGNED,
    CANCELLED,
    FAILED,
    NUMBER_BITS,
    NUMBER_MASK,
    PENDING,
    RUNNING,
    STOPPING,
    SUCCEEDED,
    job_of,
)
from raftos.state.domains.tasks.types import MAX_NAME_BYTES, Kind, List, ListSubmissions, State
from raftos.state.tally import enabled_level

_STEP_KEY = re.compile(r"flow/[0-9a-f]{64}/([^/]+)/")
_IS_OPEN = "INDEXED BY submissions_open WHERE ended_ms IS NULL"
_ANY = "WHERE TRUE"
_BY_STATE = {
    "pending": _IS_OPEN,
    "assigned": _IS_OPEN,
    "running": f"""NOT INDEXED WHERE id IN (
        SELECT id >> {NUMBER_BITS} FROM tasks INDEXED BY tasks_running WHERE state IN ({RUNNING}, {STOPPING})
    )""",
    "failed": "INDEXED BY submissions_failed WHERE failed > 0",
    "cancelled": "INDEXED BY submissions_cancelled WHERE cancelled > 0",
}
_HAS_TASK = f"""EXISTS (
    SELECT 1 FROM tasks
    WHERE tasks.id BETWEEN submissions.id << {NUMBER_BITS} AND submissions.id << {NUMBER_BITS} | {NUMBER_MASK}
        AND state BETWEEN :low AND :high AND (:node IS NULL OR node = :node)
)"""
STATE_RANGES: dict[State | None, tuple[int, int]] = {
    None: (PENDING, CANCELLED),
    "pending": (PENDING, PENDING),
    "assigned": (ASSIGNED, ASSIGNED),
    "running": (RUNNING, STOPPING),
    "succeeded": (SUCCEEDED, SUCCEEDED),
    "failed": (FAILED, FAILED),
    "cancelled": (CANCELLED, CANCELLED),
}


class SubmissionIdentity(NamedTuple):
    """The kind and name under which a submission is listed."""

    kind: Kind
    name: str


def stored_key(db: sqlite3.Connection, key: str, caller: Origin | None) -> str:
    """How a caller's idempotency key is stored: with the caller's principal, if another one had it first.

    To an admin, a key still means the first submission with that key.
    """
    if caller is None or enabled_level(db) < OWN_NAMES_SINCE:
        return key
    own = f"{key}\n{caller.principal}"
    found = dict(db.execute("SELECT key, kept FROM submissions WHERE key IN (?, ?)", (key, own)))
    holder = decode_kept(found[key]).origin if key in found else None
    is_taken = holder is not None and not principals.belongs_to(db, holder, caller.principal)
    return own if own in found or (is_taken and principals.role_of(db, caller) != "admin") else key


def given_key(stored: str | None) -> str | None:
    """Return an idempotency key as its submitter gave it, without the stored suffix."""
    return stored and stored.partition("\n")[0]


def released_key(stored: str | None, submission: int) -> str | None:
    """Return the stored key in a form that no new submission can match.

    The key stays visible, because it identifies a flow's step.
    """
    return stored and f"{given_key(stored)}\n\n{submission}"


def not_archived(db: sqlite3.Connection) -> str:
    """An SQL condition that omits archived submissions."""
    return "archived IS NULL" if enabled_level(db) >= ARCHIVE_SINCE else "TRUE"


def identity_of(kept: StoredSubmission, key: str | None) -> SubmissionIdentity:
    """Derive a submission's kind and name from its options, its key and its command."""
    argv = kept.spec.argv
    if kept.service:
        return SubmissionIdentity("task" if kept.service.transfer else "service", kept.service.name)
    if kept.session:
        return SubmissionIdentity("session", kept.session.app)
    job = job_of(kept.spec)
    if job and job.role == "step":
        return SubmissionIdentity("step", job.step)
    if step := _STEP_KEY.match(key or ""):
        return SubmissionIdentity("step", step[1])
    if (trigger := kept.spec.env.get("RAFTOS_TRIGGER_NAME")) and not kept.name:
        return SubmissionIdentity("trigger", trigger[: 4 * MAX_NAME_BYTES])
    if job:
        return SubmissionIdentity("job", kept.name or default_name(argv))
    return SubmissionIdentity("task", kept.name or program_name(argv or (kept.spec.image or "",)))


Numbers = Collection[int] | None
"""The numbers of the principals to whose work a query is limited; None for all."""


def owned_by(numbers: Numbers) -> str:
    """An SQL condition that selects these principals' submissions, or all submissions if None."""
    if numbers is None:
        return "TRUE"
    # SQLite cannot plan an empty list with a forced index, and -1 matches nothing too.
    listed = ", ".join(f"{number:d}" for number in numbers or (-1,))
    return f"principal IN ({listed}) AND principal > 0"


class Candidate(NamedTuple):
    number: int
    key: str | None
    kept: StoredSubmission
    identity: SubmissionIdentity


def search(
    db: sqlite3.Connection, query: List | ListSubmissions, first: int, last: int, owners: Numbers
) -> Generator[Candidate | int]:
    """Yield the submissions from `last` down to `first`: as a Candidate if they match, or else their number.

    Those that SQL rules out are skipped.
    """
    filters = {"name": query.name, "owner": query.owner, "kind": query.kind}
    wanted = {column: value for column, value in filters.items() if value}
    (low, high) = STATE_RANGES[query.state]
    node = getattr(query, "node", None)
    values = {**wanted, "first": first, "last": last, "low": low, "high": high, "node": node}
    conditions = _HAS_TASK if query.state or node else "TRUE"
    # One ordered scan for each owner, because SQLite would sort all rows of several before the first.
    scopes = [owned_by(None)] if owners is None else [owned_by([number]) for number in owners]
    if isinstance(query, ListSubmissions) and query.name and not query.with_archived:
        conditions += f" AND {not_archived(db)}"
    for source in _sources(query.state, list(wanted)) if enabled_level(db) >= NAMES_SINCE else [_ANY]:
        statements = [
            f"SELECT id, key, kept FROM submissions {source} AND {scope} AND {conditions} "
            "AND id BETWEEN :first AND :last ORDER BY id DESC"
            for scope in scopes
        ]
        with ExitStack() as stack:
            scans = [stack.enter_context(closing(db.execute(each, values))) for each in statements]
            for number, key, blob in heapq.merge(*scans, reverse=True):
                kept = decode_kept(blob)
                identity = identity_of(kept, key)
                found = {"name": identity.name, "owner": kept.owner, "kind": identity.kind}
                yield Candidate(number, key, kept, identity) if wanted.items() <= found.items() else number


def _sources(state: State | None, columns: list[str]) -> list[str]:
    """The index and conditions for these filters, and then those for the older, unnamed submissions."""
    by_state = _BY_STATE.get(state or "")
    if not columns:
        return [by_state or _ANY]
    index = by_state if by_state and columns[0] != "name" else f"INDEXED BY submissions_{columns[0]} {_ANY}"
    named = " AND ".join([index, *(f"{column} = :{column}" for column in columns)])
    return [named, "INDEXED BY submissions_kind WHERE kind IS NULL"]
