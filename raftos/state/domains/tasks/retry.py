"""Retries failed and cancelled tasks on request.

A retry overrides a dependency that has failed, but waits for one that has not ended. A group restarts whole,
through `groups.py`. Below `WHOLE_RETRY_SINCE`, a retry drops every dependency and ignores groups.

If no task is failed or cancelled, the request ends the waits of pending retries, and adds no attempts.
"""

from __future__ import annotations

import sqlite3
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from raftos.levels import ACTORS_SINCE, ARCHIVE_SINCE, RETRY_NOW_SINCE, WHOLE_ARRAYS_SINCE, WHOLE_RETRY_SINCE
from raftos.state.command import Ok, Rejected, Result, encode_compact
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context
from raftos.state.domains.tasks import cause_rows, notices
from raftos.state.domains.tasks.groups import restart
from raftos.state.domains.tasks.lifecycle import (
    CANCELLING,
    DOOMED,
    PARKED_MS,
    WAIT_ENDED_MS,
    StoredSubmission,
    check_launch_allowed,
    check_limits,
    decode_kept,
    demand_of,
    missing,
    range_of,
)
from raftos.state.domains.tasks.spec import (
    CANCELLED,
    FAILED,
    MAX_BULK,
    NUMBER_BITS,
    PENDING,
    SUCCEEDED,
    name_of,
    rank_of,
    task_of,
)
from raftos.state.domains.tasks.types import Retried, Retry, TasksReturned
from raftos.state.tally import ROW_BYTES, STATE_BYTES

_SUBMISSION = "SELECT kept, ending, ended_ms FROM submissions WHERE id = ?"
_PARTIAL = "SELECT 1 FROM submissions WHERE id = ? AND is_partial"
_RETRYABLE = f"""
SELECT id, state, attempt, node, exit_code, reason, usage, since_ms FROM tasks
WHERE id BETWEEN ? AND ? AND state IN ({FAILED}, {CANCELLED}) LIMIT ?
"""
_WAITING = f"""
SELECT id FROM tasks INDEXED BY tasks_open
WHERE id BETWEEN ? AND ? AND state < {SUCCEEDED} AND state = {PENDING} AND failures > 0
    AND not_before_ms NOT IN ({WAIT_ENDED_MS}, {PARKED_MS})
ORDER BY id LIMIT ?
"""
_END_WAIT = f"UPDATE tasks SET not_before_ms = {WAIT_ENDED_MS} WHERE id = ?"
_KEEP_ATTEMPT = """
INSERT OR IGNORE INTO task_attempts (task, attempt, node, lost, ended_ms, exit_code, reason, usage)
VALUES (?, ?, ?, 0, ?, ?, ?, ?)
"""
_RETRY = f"""
UPDATE tasks SET state = {PENDING}, since_ms = ?, not_before_ms = ?, failures = 0, losses = 0 WHERE id = ?
"""
_REOPEN = """
UPDATE submissions SET open = open + ?1, failed = failed - ?2, cancelled = cancelled - ?3, ended_ms = NULL,
    ending = 0, waits = ?4, explained = NULL WHERE id = ?5
"""
_DEPENDENCY = "task_after WHERE waits_for = ? AND submission = ?"
_WAIT_IF_OPEN = """
INSERT OR IGNORE INTO task_after (waits_for, submission)
SELECT id, ?2 FROM submissions WHERE id = ?1 AND ended_ms IS NULL
"""


def apply_retry(db: sqlite3.Connection, command: Retry, context: Context) -> Result:
    """Make failed and cancelled tasks pending again, or else end the waits of pending retries."""
    first, last = range_of(command.id)
    submission = first >> NUMBER_BITS
    row = db.execute(_SUBMISSION, (submission,)).fetchone()
    if row is None or (
        first == last and not db.execute("SELECT 1 FROM tasks WHERE id = ?", (first,)).fetchone()
    ):
        return missing(command.id)
    blob, ending, ended_ms = row
    if rejected := _check_ending(db, command.id, ending, context):
        return rejected
    stored = decode_kept(blob)
    kept = _with_changes(stored, command)
    if kept.service is not None:
        return Rejected(
            "conflict", f"{command.id} belongs to the service {kept.service.name}, which replaces it"
        )
    if kept.session is not None:
        return Rejected("conflict", f"{command.id} is a session; open a new one")
    if rejected := check_launch_allowed(db, kept.origin, kept.spec):
        return rejected
    rows = db.execute(_RETRYABLE, (first, last, MAX_BULK)).fetchall()
    size = kept.together or 1
    if not rows:
        return _end_waits(db, command.id, size, context) if kept == stored else _nothing_to_retry(command.id)
    if rejected := check_limits(db, kept, len(rows), context):
        return rejected
    if kept != stored:
        if ended_ms is None:  # Its tasks share one spec, by which running ones are placed and metered.
            return Rejected(
                "conflict",
                f"{submission} has unfinished tasks, so its resources and time limit cannot change; "
                "wait for it or cancel it, and then retry",
            )
        changed = encode_compact(kept)
        db.execute("UPDATE submissions SET kept = ? WHERE id = ?", (changed, submission))
        context.counts[STATE_BYTES] += len(changed) - len(blob)
    notices.renew(db, submission, context)
    more = _has_more(db, rows, last, context)
    waits = _renew_dependencies(db, submission, kept, context, is_live=not ending and ended_ms is None)
    if size == 1 or context.level < WHOLE_RETRY_SINCE:
        _reopen(db, rows, kept, waits, 0, context)
        return Ok(Retried(command.id, len(rows), more))
    heads = sorted({task - rank_of(task, size) for task, *_ in rows})
    groups = [(head, head + size - 1) for head in heads[: max(1, MAX_BULK // size)]]
    rows = [row for group in groups for row in db.execute(_RETRYABLE, (*group, size))]
    _reopen(db, rows, kept, waits, PARKED_MS, context)
    for group in groups:
        restart(db, *group, context)
    return Ok(Retried(command.id, len(groups) * size, more or len(groups) < len(heads)))


def _check_ending(db: sqlite3.Connection, name: str, ending: int, context: Context) -> Rejected | None:
    """Return a conflict if the way in which a submission was ended rules out a retry, now or permanently."""
    submission = task_of(name) >> NUMBER_BITS
    if context.level >= WHOLE_ARRAYS_SINCE and db.execute(_PARTIAL, (submission,)).fetchone():
        return Rejected(
            "conflict",
            f"the array {submission} ended before it got all its tasks, so a retry would leave some out; "
            "submit it again with `raftos task submit` or `raftos run`",
        )
    if ending in {CANCELLING, DOOMED}:
        return Rejected("conflict", f"{name} is still being cancelled; try again in a moment")
    return None


def _has_more(db: sqlite3.Connection, rows: list[Any], last: int, context: Context) -> bool:
    """Return whether the client must repeat the command, for tasks after these rows of `_RETRYABLE`."""
    if len(rows) < MAX_BULK:
        return False
    if context.level < RETRY_NOW_SINCE:
        return True
    # A needless repetition would end the waits of pending retries.
    last_retried = rows[-1][0]
    return db.execute(_RETRYABLE, (last_retried + 1, last, 1)).fetchone() is not None


def _nothing_to_retry(name: str) -> Rejected:
    message = reworded("nothing_to_retry", "{id} has no failed or cancelled task to retry", id=name)
    return Rejected("conflict", message)


def _end_waits(db: sqlite3.Connection, name: str, group_size: int, context: Context) -> Result:
    """Let pending retries skip their backoff and their wait for other nodes, in whole groups."""
    first, last = range_of(name)
    if first == last:
        first -= rank_of(first, group_size)
        last = first + group_size - 1
    limit = max(1, MAX_BULK // group_size) * group_size
    waiting = [task for (task,) in db.execute(_WAITING, (first, last, limit + 1))]
    if not waiting or context.level < RETRY_NOW_SINCE:
        return _nothing_to_retry(name)
    tasks = waiting[:limit]
    db.executemany(_END_WAIT, [(task,) for task in tasks])
    names = [name_of(task) for task in tasks]
    context.emit(TasksReturned(str(first >> NUMBER_BITS), names, WAIT_ENDED_MS, "retried"))
    return Ok(Retried(name, len(tasks), more=len(waiting) > limit))


def _with_changes(kept: StoredSubmission, command: Retry) -> StoredSubmission:
    """Return the submission with the resources and the time limit that a retry requests."""
    needs = kept.spec.needs | (command.needs or {})
    time_limit_ms = command.time_limit_ms or kept.spec.time_limit_ms
    return replace(kept, spec=replace(kept.spec, needs=needs, time_limit_ms=time_limit_ms))


def _renew_dependencies(
    db: sqlite3.Connection, submission: int, kept: StoredSubmission, context: Context, *, is_live: bool
) -> int:
    """Make a retried submission wait for its unfinished dependencies, and return their number.

    If it `is_live`, its other tasks keep their dependencies.
    """
    pairs = [(each, submission) for each in dict.fromkeys(map(int, kept.after))]
    if not is_live or context.level < WHOLE_RETRY_SINCE:
        db.executemany(f"DELETE FROM {_DEPENDENCY}", pairs)
    if context.level >= WHOLE_RETRY_SINCE:
        db.executemany(_WAIT_IF_OPEN, pairs)
    return sum(db.execute(f"SELECT count(*) FROM {_DEPENDENCY}", pair).fetchone()[0] for pair in pairs)


def _reopen(
    db: sqlite3.Connection,
    rows: list[Any],
    kept: StoredSubmission,
    waits: int,
    not_before_ms: int,
    context: Context,
) -> None:
    """Make rows of `_RETRYABLE` pending, and store their last attempts."""
    submission = rows[0][0] >> NUMBER_BITS
    for task, _, attempt, node, exit_code, reason, usage, since_ms in rows:
        if node is not None:
            db.execute(_KEEP_ATTEMPT, (task, attempt, node, since_ms, exit_code, reason, usage))
            if db.execute("SELECT changes()").fetchone()[0]:
                context.counts[STATE_BYTES] += ROW_BYTES + len((reason or "").encode())
                cause_rows.copy_to_attempt(db, task, attempt, context)
    db.executemany(_RETRY, [(context.time_ms, not_before_ms, task) for task, *_ in rows])
    failed = sum(state == FAILED for _, state, *_ in rows)
    db.execute(_REOPEN, (len(rows), failed, len(rows) - failed, waits, submission))
    if context.level >= ACTORS_SINCE:
        db.executemany("UPDATE tasks SET cancelled_by = NULL WHERE id = ?", [(task,) for task, *_ in rows])
        db.execute("UPDATE submissions SET cancelled_by = NULL WHERE id = ?", (submission,))
    if context.level >= ARCHIVE_SINCE:
        db.execute("UPDATE submissions SET archived = NULL WHERE id = ?", (submission,))
    tasks = [name_of(task) for task, *_ in rows]
    context.emit(
        TasksReturned(
            id=str(submission),
            tasks=tasks,
            not_before_ms=not_before_ms,
            why="retried",
            demand=demand_of(kept),
            waits=waits > 0 or UNSET,
        )
    )
