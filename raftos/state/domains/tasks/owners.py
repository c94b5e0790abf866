"""Ties tasks to the current rights of their owner: the check at launch, revocation, and task credentials.

Submissions from before `PRINCIPALS_SINCE` have no principal, and nothing here affects them.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from typing import Annotated, ClassVar, NamedTuple

from raftos.levels import PRINCIPALS_SINCE
from raftos.state.command import Command, Ok, Rejected, Result, described
from raftos.state.domain import Context
from raftos.state.domains.access import Credential, Origin, former_tokens, policies, principals, team_work
from raftos.state.domains.access.grants import Grants
from raftos.state.domains.agents import ISOLATED
from raftos.state.domains.agents.domain import find_agent
from raftos.state.domains.tasks.isolation import needs_isolated_node
from raftos.state.domains.tasks.lifecycle import (
    Ended,
    StoredSubmission,
    by_submission,
    cancel_submission,
    decode_kept,
)
from raftos.state.domains.tasks.spec import CANCELLED, MAX_BULK, NUMBER_BITS, RUNNING, STOPPING, Spec, job_of
from raftos.state.domains.tasks.types import Done

REVOKED_PER_ROUND = 10

_NOT_OF_CLUSTER = "SELECT kept FROM submissions WHERE id = ? AND principal > 0"
_REFUSE = (
    f"UPDATE tasks SET state = {CANCELLED}, since_ms = ?, reason = ?, node = NULL "
    f"WHERE id = ? AND state < {RUNNING}"
)
_OPEN = f"""
SELECT id, open FROM submissions WHERE principal = ? AND principal > 0 AND ended_ms IS NULL AND ending = 0
    AND NOT EXISTS (SELECT 1 FROM service_instances WHERE task = id << {NUMBER_BITS})
ORDER BY id LIMIT ?
"""
_UNFINISHED = """
SELECT kept FROM submissions INDEXED BY submissions_unfinished
WHERE principal = ? AND principal > 0 AND ended_ms IS NULL LIMIT 100
"""
_RUNNING = f"""
SELECT token, kept FROM tasks JOIN submissions ON submissions.id = tasks.id >> {NUMBER_BITS}
WHERE tasks.id = ? AND state IN ({RUNNING}, {STOPPING})
"""
_ALL_RUNNING = f"""
SELECT tasks.id, attempt, token, node, kept
FROM tasks CROSS JOIN submissions ON submissions.id = tasks.id >> {NUMBER_BITS}
WHERE state IN ({RUNNING}, {STOPPING}) AND node = ifnull(?, node)
"""
_WITHOUT_OWNER = f"""
SELECT id, kept FROM submissions WHERE principal > 0 AND principal NOT IN (SELECT number FROM principals)
AND id IN (SELECT id >> {NUMBER_BITS} FROM tasks WHERE state IN ({RUNNING}, {STOPPING}))
"""
_IS_RUNNING = f"SELECT 1 FROM tasks WHERE id = ? AND token = ? AND state IN ({RUNNING}, {STOPPING})"


class CancelRevoked(Command, frozen=True, tag="tasks.cancel_revoked"):
    """Cancel more of the submissions of a revoked principal."""

    since: ClassVar[int] = PRINCIPALS_SINCE
    internal: ClassVar[bool] = True

    principal: Annotated[int, described("Its number.")]


class LaunchCheck:
    """Checks the tasks that one command launches. It reads the rights behind each submission once."""

    def __init__(self, db: sqlite3.Connection, context: Context) -> None:
        self._db = db
        self._context = context
        self._permissions: dict[int, _Permission] = {}

    def cancel_forbidden(self, node: str, tasks: Iterable[int]) -> None:
        """Cancel the tasks, about to launch on a node, that their owner may no longer run there."""
        db = self._db
        context = self._context
        if context.level < PRINCIPALS_SINCE:
            return
        for submission, numbers in by_submission(tasks):
            if reason := self._refusal(submission, node):
                ended = Ended(db, context)
                for task in numbers:
                    if db.execute(_REFUSE, (context.time_ms, reason, task)).rowcount:
                        ended.note(task, CANCELLED)
                ended.flush()

    def _refusal(self, submission: int, node: str) -> str | None:
        """Return why a submission's tasks may not launch on a node, or None if they may."""
        if (permission := self._permissions.get(submission)) is None:
            permission = self._permissions[submission] = _permission_of(self._db, submission)
        if permission.needs_isolated_node:
            agent = find_agent(self._db, node)
            if agent is None or agent.labels.get(ISOLATED) != "yes":
                return f"its owner is no longer an admin, and {node} is not isolated"
        return permission.refusal


class _Permission(NamedTuple):
    refusal: str | None = None
    needs_isolated_node: bool = False


def _ends_with_token(stored: bytes) -> bool:
    """Return whether an encoded submission needs its owner's token to be valid.

    Credentials, secrets and sessions end with the owner's token, so tasks that need them cannot run.
    """
    kept = decode_kept(stored)
    return bool(kept.spec.access or kept.spec.has_launcher_token or kept.spec.secret_names or kept.session)


def has_work_that_ends_with_token(db: sqlite3.Connection, principal: int) -> bool:
    """Return whether a principal has unfinished tasks that cannot run once its token expires."""
    return any(_ends_with_token(stored) for (stored,) in db.execute(_UNFINISHED, (principal,)).fetchall())


def may_launch(db: sqlite3.Connection, submission: int) -> bool:
    """Whether its tasks would pass the check at launch, on any node that matches them."""
    return _permission_of(db, submission) == _Permission()


def _permission_of(db: sqlite3.Connection, submission: int) -> _Permission:
    """Check a submission against its owner's current rights."""
    if (row := db.execute(_NOT_OF_CLUSTER, (submission,)).fetchone()) is None:
        return _Permission()
    kept = decode_kept(row[0])
    assert kept.origin is not None
    origin = kept.origin
    spec = kept.spec
    reason = principals.launch_rejection(db, origin, spec.image)
    if reason and not _ends_with_token(row[0]) and principals.has_expired(db, origin):
        # A token's role never changes, so the checks at submission still hold.
        return _Permission(principals.budget_rejection(db, origin))
    if reason:
        return _Permission(reason)
    return _Permission(None, needs_isolated_node(db, kept))


def apply_cancel_revoked(db: sqlite3.Connection, command: CancelRevoked, context: Context) -> Result:
    """Cancel a batch of a revoked principal's submissions, and dequeue it after the last."""
    budget = MAX_BULK
    for submission, count in db.execute(_OPEN, (command.principal, MAX_BULK + 1)).fetchall():
        if count >= budget and budget < MAX_BULK:
            return Ok(Done([]))
        budget -= count + 1
        cancel_submission(db, submission, count, "its owner was revoked", context)
    db.execute("DELETE FROM revoked_principals WHERE number = ?", (command.principal,))
    return Ok(Done([]))


def due(db: sqlite3.Connection) -> list[Command]:
    """Return a command for each of the next revoked principals whose tasks must be cancelled."""
    rows = db.execute("SELECT number FROM revoked_principals ORDER BY number LIMIT ?", (REVOKED_PER_ROUND,))
    return [CancelRevoked(number) for (number,) in rows]


def unfinished(db: sqlite3.Connection, principal: int, limit: int) -> list[str]:
    """The ids of the submissions that a revocation would cancel."""
    return [str(submission) for submission, _ in db.execute(_OPEN, (principal, limit))]


def running_without_owner(db: sqlite3.Connection) -> list[tuple[str, StoredSubmission]]:
    """The submissions of revoked principals that still have running tasks, with their ids."""
    return [(str(submission), decode_kept(blob)) for submission, blob in db.execute(_WITHOUT_OWNER)]


def reject_foreign(db: sqlite3.Connection, owner: Origin, spec: Spec) -> Rejected | None:
    """Reject a team's work whose secrets or script only its author can read."""
    needs: list[team_work.Need] = [("read", "secret", name) for name in spec.secret_names]
    if (job := job_of(spec)) and job.manifest:
        needs.append(("read", "files", job.manifest))
    return team_work.reject_foreign(db, owner, needs)


def grants_for_results(db: sqlite3.Connection, origin: Origin) -> Grants:
    """The grants that decide where a task may store its output. They outlast its owner's expiry."""
    return former_tokens.grants_of(db, origin) or policies.grants_of(db, origin.principal)


class TaskCredential(NamedTuple):
    fencing_token: int
    rights: Credential
    spec: Spec
    grants: Grants | None = None
    """The grants of an expired or disabled owner. The credential then has only a launcher's rights."""


def credential_of(db: sqlite3.Connection, task: int, *, launcher: bool = False) -> TaskCredential | None:
    """The current rights of a running task, or of its job launcher; None if it has none."""
    row = db.execute(_RUNNING, (task,)).fetchone()
    if row is None:
        return None
    fencing_token, blob = row
    kept = decode_kept(blob)
    spec = kept.spec
    if kept.origin is None:
        return None
    # Without a token of its own, the launcher uses the program's.
    stores_results = launcher if spec.has_launcher_token else spec.has_manifest and spec.access == "user"
    if stores_results and (grants := former_tokens.grants_of(db, kept.origin)):
        rights = Credential("", kept.owner, "user", None, kept.origin.principal)
        return TaskCredential(fencing_token, rights, spec, grants)
    access = ("user" if spec.has_launcher_token else None) if launcher else spec.access
    if access is None or not (role := principals.role_of(db, kept.origin)):
        return None
    rights = Credential("", kept.owner, principals.lower_role(role, access), None, kept.origin.principal)
    if principals.is_disabled(db, rights.principal):
        grants = policies.grants_of(db, rights.principal)
        return TaskCredential(fencing_token, rights, spec, grants) if stores_results else None
    return TaskCredential(fencing_token, rights, spec)


def is_running(db: sqlite3.Connection, attempt: tuple[int, int]) -> bool:
    """Whether the attempt, given as task and fencing token, has not ended."""
    return db.execute(_IS_RUNNING, attempt).fetchone() is not None


class RunningAttempt(NamedTuple):
    task: int
    attempt: int
    fencing_token: int
    node: str
    kept: StoredSubmission


def attempts_with_credentials(db: sqlite3.Connection, node: str | None = None) -> list[RunningAttempt]:
    """The running attempts that have a token, on one node or on all."""
    attempts = []
    for task, attempt, fencing_token, name, stored in db.execute(_ALL_RUNNING, (node,)):
        kept = decode_kept(stored)
        if kept.origin and (kept.spec.access or kept.spec.has_launcher_token):
            attempts.append(RunningAttempt(task, attempt, fencing_token, name, kept))
    return attempts
