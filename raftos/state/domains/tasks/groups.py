"""Restarts a failed group (`together`) that has retries left or that a user retries, or a preempted one.

The rank that failed is parked: pending, but not to be placed. The other ranks are stopped and parked too, and
once none runs, all are released together, including those that had succeeded. The submission stays open
throughout, so its dependants and waiting clients see no failure.
"""

from __future__ import annotations

import sqlite3
from typing import Annotated, ClassVar, Literal, NamedTuple

from raftos.levels import GROUPS_SINCE
from raftos.state.command import Command, Ok, Result, described
from raftos.state.domain import Context
from raftos.state.domains.tasks import cause_rows
from raftos.state.domains.tasks.causes import Cause, stored_mark
from raftos.state.domains.tasks.lifecycle import PARKED_MS, RETRY_REQUESTED, end_some, retry_delay_ms
from raftos.state.domains.tasks.metering import meter
from raftos.state.domains.tasks.spec import (
    ASSIGNED,
    CANCELLED,
    NUMBER_BITS,
    PENDING,
    RUNNING,
    STOPPING,
    SUCCEEDED,
    name_of,
)
from raftos.state.domains.tasks.types import Done, TasksReturned, TasksStopping
from raftos.state.tally import STATE_BYTES

RESTARTED_PER_ROUND = 100

_DUE = f"""
SELECT first FROM task_group_restarts
WHERE NOT EXISTS (SELECT 1 FROM tasks WHERE id BETWEEN first AND last AND state = {STOPPING}) ORDER BY \
first LIMIT ?
"""
_RANKS = """
SELECT id, state, node, failures, ifnull(length(result), 0), {cause}, reason FROM tasks
WHERE id BETWEEN ? AND ?
"""
_SET = "UPDATE tasks SET state = ?, since_ms = ?, not_before_ms = ? WHERE id = ?"
_RELEASE = f"""
UPDATE tasks SET state = {PENDING}, since_ms = ?, not_before_ms = ?, failures = ?, result = NULL
WHERE id BETWEEN ? AND ?
"""
_RESET = f"UPDATE tasks SET failures = {RETRY_REQUESTED}, losses = 0 WHERE id BETWEEN ? AND ?"
_END_RESTART = "DELETE FROM task_group_restarts WHERE first = ?"


class RestartGroup(Command, frozen=True, tag="tasks.restart_group"):
    """Take the next step in restarting the group that begins with this task."""

    since: ClassVar[int] = GROUPS_SINCE
    internal: ClassVar[bool] = True

    first: Annotated[int, described("The task of rank 0.")]


class _Rank(NamedTuple):
    """A row of `_RANKS`: one task of a group."""

    task: int
    state: int
    node: str
    failures: int
    result_bytes: int
    cause: str | None
    reason: str | None


def apply_restart_group(db: sqlite3.Connection, command: RestartGroup, context: Context) -> Result:
    """Stop a restarting group's running tasks, or once none runs, make all of them pending."""
    first = command.first
    now_ms = context.time_ms
    row = db.execute("SELECT last FROM task_group_restarts WHERE first = ?", (first,)).fetchone()
    if row is None:
        return Ok(Done([]))
    last = row[0]
    submission = first >> NUMBER_BITS
    query = _RANKS.format(cause=cause_rows.column(context.level))
    ranks = [_Rank(*rank) for rank in db.execute(query, (first, last))]
    states = [rank.state for rank in ranks]
    if not ranks or max(states) > SUCCEEDED:
        db.execute(_END_RESTART, (first,))
        end_some(db, first, last, CANCELLED, "cancelled", context)
    elif RUNNING in states or STOPPING in states:
        meter(db, range(first, last + 1), context)
        for task, state, node, *_ in ranks:
            if state == RUNNING:
                db.execute(_SET, (STOPPING, now_ms, 0, task))
                context.emit(TasksStopping(node, [name_of(task)]))
            elif state == ASSIGNED:
                db.execute(_SET, (0, now_ms, PARKED_MS, task))
                context.emit(TasksReturned(str(submission), [name_of(task)], PARKED_MS, "recalled"))
    else:
        failures = max(rank.failures for rank in ranks)
        why: Literal["failed", "retried", "preempted"] = "failed"
        if failures == RETRY_REQUESTED:
            why = "retried"
        elif any(stored_mark(rank.cause, rank.reason) is Cause.PREEMPTED for rank in ranks):
            why = "preempted"
        not_before_ms = now_ms + retry_delay_ms(db, first, failures) if why == "failed" else 0
        db.execute(_END_RESTART, (first,))
        db.execute(_RELEASE, (now_ms, not_before_ms, failures + (why != "preempted"), first, last))
        db.execute(
            "UPDATE submissions SET open = open + ? WHERE id = ?", (states.count(SUCCEEDED), submission)
        )
        context.counts[STATE_BYTES] -= sum(rank.result_bytes for rank in ranks)
        names = [name_of(rank.task) for rank in ranks]
        context.emit(TasksReturned(str(submission), names, not_before_ms, why))
    return Ok(Done([]))


def restart(db: sqlite3.Connection, first: int, last: int, context: Context) -> None:
    """Begin a restart with all retries and no backoff. The caller has parked the unsuccessful ranks."""
    db.execute(_RESET, (first, last))
    db.execute("INSERT OR IGNORE INTO task_group_restarts (first, last) VALUES (?, ?)", (first, last))
    apply_restart_group(db, RestartGroup(first), context)


def due(db: sqlite3.Connection) -> list[Command]:
    """Return a command for each restarting group that has no stopping task."""
    return [RestartGroup(first) for (first,) in db.execute(_DUE, (RESTARTED_PER_ROUND,))]
