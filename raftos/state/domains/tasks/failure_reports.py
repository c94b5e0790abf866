"""Decides whether finished work is a new failure, and collects the facts for its notice.

A room has other readers than the task's owner, and a task's `reason` can be its last line of output. So a
report has only names, counts, an item and a cause.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from typing import Literal

import msgspec

from raftos.levels import RESULTS_SINCE
from raftos.state.domains.tasks import cause_rows
from raftos.state.domains.tasks.causes import TIME_LIMIT_CODE, Cause, stored_cause
from raftos.state.domains.tasks.job_types import KNOWN_FAILURES_CODE, LIMIT_REACHED_CODE, REJECTED_VARIABLE
from raftos.state.domains.tasks.naming import identity_of
from raftos.state.domains.tasks.parts import Part, current
from raftos.state.domains.tasks.spec import FAILED, MAX_ARRAY, NUMBER_BITS
from raftos.state.tally import enabled_level

DUE = "due"
"""The `notice` of a submission whose end has yet to be reviewed."""

WorkKind = Literal["trigger", "flow", "job", "task"]

_FIRST_FAILURE = f"""
SELECT id, CAST(item AS TEXT), node IS NULL, {{cause}}, exit_code, reason FROM tasks
WHERE id BETWEEN ?1 << {NUMBER_BITS} AND ?1 << {NUMBER_BITS} | {MAX_ARRAY}
    AND state = {FAILED} AND since_ms >= ?2
ORDER BY since_ms, id LIMIT 1
"""


class Failure(msgspec.Struct, frozen=True):
    task: int
    item: str | None
    exit_code: int | None
    cause: Cause
    is_skipped: bool
    """It never ran, because a dependency did not succeed."""


class Counts(msgspec.Struct, frozen=True):
    total: int
    failed: int
    cancelled: int
    skipped: int = 0


class FailureReport(msgspec.Struct, frozen=True):
    """The facts about failed work. It is stored until the leader has posted it."""

    kind: WorkKind
    name: str
    id: str
    steps: Counts | None
    """None unless its user knows the work as a flow."""
    tasks: Counts
    """Those of the failed step, or else of the work."""
    first: Failure
    submission: int
    """The part with the first failure, which the remaining fields describe."""
    flow: str | None
    step: str | None
    is_array: bool
    is_driver: bool


def report_of(db: sqlite3.Connection, parts: list[Part]) -> FailureReport | None:
    """Return the report about ended work; None if it was cancelled, or has no unreported failure."""
    work = current(parts)
    drivers = [part for part in parts if part.role != "work"]
    failures = [(part, found) for part in (*work, *drivers) if (found := _new_failure(db, part))]
    if len(parts) > 1 or parts[0].flow:
        failures = [(part, found) for part, found in failures if not found.is_skipped]
    if any(part.notice == DUE and _was_cancelled(db, part) for part in parts):
        # A trigger's driver cancels its work at its time limit, which is a failure.
        failures = [
            (part, found)
            for part, found in failures
            if part.role == "trigger driver" and found.exit_code == TIME_LIMIT_CODE
        ]
    if enabled_level(db) >= RESULTS_SINCE:
        failures = [(part, found) for part, found in failures if not _was_reported(part, found)]
    if not failures:
        return None
    part, first = failures[0]
    # A trigger runs a job with stored inputs as a flow of one step, which its user knows only as an array.
    has_steps = len(work) > 1 or any(each.step and not each.kept.array for each in work)
    counted = work[0] if work and not has_steps else part
    kind, name, work_id = _identify(parts[0])
    return FailureReport(
        kind=kind,
        name=name,
        id=work_id,
        steps=_step_counts(db, work) if has_steps else None,
        tasks=Counts(counted.total, counted.failed, counted.cancelled),
        first=first,
        submission=part.id,
        flow=part.flow,
        step=part.step if has_steps else None,
        is_array=part.kept.array,
        is_driver=part.role != "work",
    )


def _first_failure(db: sqlite3.Connection, part: Part, since_ms: int = 0) -> Failure | None:
    if not part.failed:
        return None
    query = _FIRST_FAILURE.format(cause=cause_rows.column(enabled_level(db)))
    row = db.execute(query, (part.id, since_ms)).fetchone()
    if row is None:
        return None
    task, item, is_skipped, cause, exit_code, reason = row
    return Failure(task, item, exit_code, stored_cause(cause, exit_code, reason), bool(is_skipped))


def _new_failure(db: sqlite3.Connection, part: Part) -> Failure | None:
    """Return the first failure since a part was submitted or retried, unless that was reviewed."""
    return _first_failure(db, part, part.started_ms) if part.notice == DUE else None


def _was_reported(part: Part, failure: Failure) -> bool:
    """Whether a trigger's driver has failed only because of items or a limit that an earlier run reported."""
    if part.role != "trigger driver":
        return False
    if failure.exit_code == LIMIT_REACHED_CODE:
        return REJECTED_VARIABLE in part.kept.spec.env
    return failure.exit_code == KNOWN_FAILURES_CODE


def _was_cancelled(db: sqlite3.Connection, part: Part) -> bool:
    """Whether it was cancelled on request, and not because of its own failures or a dependency."""
    if not part.ending:
        return False
    limit = part.kept.spec.max_failures
    if limit and part.failed >= limit:
        return False
    first = _first_failure(db, part)
    return first is None or not first.is_skipped


def _identify(first: Part) -> tuple[WorkKind, str, str]:
    """Return the kind, name and id of the whole work. A trigger's run precedes what it submits."""
    kind, name = identity_of(first.kept, first.key)
    if kind == "trigger":
        return "trigger", name, str(first.id)
    if first.flow:
        return "flow", first.kept.name, first.flow
    return "job" if kind == "job" else "task", name, str(first.id)


def _step_counts(db: sqlite3.Connection, work: list[Part]) -> Counts:
    states = Counter(_state_of_step(db, part) for part in work)
    return Counts(len(work), states["failed"], states["cancelled"], states["skipped"])


def _state_of_step(db: sqlite3.Connection, part: Part) -> str:
    if first := _first_failure(db, part):
        return "skipped" if first.is_skipped else "failed"
    return "cancelled" if part.cancelled else "succeeded"
