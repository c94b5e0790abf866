"""The states of a trigger's runs. The outcome of a finished run is stored, because its task expires."""

from __future__ import annotations

import sqlite3

from raftos.levels import FAILURE_NOTICES_SINCE, OLDER_RUNS_SINCE
from raftos.state.domain import Context
from raftos.state.domains.tasks import FAILED, MAX_ARRAY, NUMBER_BITS, RUNNING, parts, waits
from raftos.state.domains.tasks.job_types import KNOWN_FAILURES_CODE, LIMIT_REACHED_CODE
from raftos.state.domains.triggers.records import Outcome, TriggerRecord
from raftos.state.domains.triggers.types import KEPT_RUNS
from raftos.state.tally import enabled_level

MAX_REASON_CHARACTERS = 200
MAX_OLDER_RUNS = 500
"""The unfinished runs that are tracked beyond the KEPT_RUNS newest."""
FIRST_REPEAT_MS = 10_000
"""The backoff after a limit has rejected a watching trigger's tasks. It doubles with each rejection."""
MAX_REPEAT_MS = 300_000
"""Each repeat lists all inputs, and a limit may stay too low for days."""
EXPIRED = Outcome("expired")

_SUBMISSION = "SELECT ended_ms, failed, cancelled, ifnull(explained, '') FROM submissions WHERE id = ?"
_TASKS = f"tasks WHERE id BETWEEN ?1 << {NUMBER_BITS} AND ?1 << {NUMBER_BITS} | {MAX_ARRAY}"
_STARTED = f"SELECT 1 FROM {_TASKS} AND state >= {RUNNING} LIMIT 1"  # noqa: S608 - constants
_ATTEMPTED = f"SELECT 1 FROM {_TASKS} AND (state >= {RUNNING} OR failures OR losses) LIMIT 1"  # noqa: S608
_FAILURE = f"SELECT exit_code, reason FROM {_TASKS} AND state = {FAILED} ORDER BY id LIMIT 1"  # noqa: S608


def state_of(db: sqlite3.Connection, record: TriggerRecord, run: int) -> Outcome:
    """The state of a run's submission, or else its stored outcome."""
    if (row := db.execute(_SUBMISSION, (run,)).fetchone()) is None:
        return record.outcomes.get(run, EXPIRED)
    ended_ms, failed, cancelled, waits_for = row
    if ended_ms is None:
        if db.execute(_STARTED, (run,)).fetchone():
            return Outcome("running")
        return Outcome("pending", waits.as_reason(waits_for))
    if not failed:
        return Outcome("cancelled" if cancelled else "succeeded", ended_ms=ended_ms)
    code, reason = db.execute(_FAILURE, (run,)).fetchone() or (None, "")
    if code == KNOWN_FAILURES_CODE and record.settings.source.watch:  # A retry of its own tasks misses those.
        return Outcome("failed", "items that failed earlier are not repaired", ended_ms)
    repaired_ms = parts.repaired_ms(db, run, ended_ms) if enabled_level(db) >= FAILURE_NOTICES_SINCE else None
    if repaired_ms is not None:
        return Outcome("succeeded", ended_ms=repaired_ms)
    # With a code, the reason is the task's last line of output, which is for its owner only.
    cause = f"exit code {code}" if code else reason or ""
    return Outcome("failed", cause[:MAX_REASON_CHARACTERS], ended_ms)


def has_just_succeeded(db: sqlite3.Connection, record: TriggerRecord) -> bool:
    """Whether a trigger's latest run has succeeded."""
    return bool(record.runs) and state_of(db, record, record.runs[0][0]).state == "succeeded"


def was_rejected(db: sqlite3.Connection, run: int) -> bool:
    """Whether a watching trigger's run has failed because a limit rejected its tasks."""
    code, _ = db.execute(_FAILURE, (run,)).fetchone() or (None, "")
    return code == LIMIT_REACHED_CODE


def never_started(db: sqlite3.Connection, record: TriggerRecord, run: int) -> bool:
    """Return whether a run is pending, and none of its tasks has ever started."""
    return state_of(db, record, run).state == "pending" and not db.execute(_ATTEMPTED, (run,)).fetchone()


def _unfinished(db: sqlite3.Connection, runs: list[int]) -> set[int]:
    """Return those of these submissions that have not ended."""
    query = f"SELECT id FROM submissions WHERE id IN ({','.join('?' * len(runs))}) AND +ended_ms IS NULL"  # noqa: S608
    return {run for (run,) in db.execute(query, runs)} if runs else set()


def unrecorded(db: sqlite3.Connection, record: TriggerRecord) -> dict[int, Outcome]:
    """The current states of runs without an outcome, and of the failed run if a retry has changed it.

    Older runs are left out until they end, except the last two. Those include the oldest unfinished run.
    """
    waiting = _unfinished(db, [run for run, _, _ in record.runs[KEPT_RUNS:-2]])
    found = {
        run: state_of(db, record, run)
        for run, _, _ in record.runs
        if run not in waiting and (run not in record.outcomes or run == record.failed)
    }
    return {run: each for run, each in found.items() if each != record.outcomes.get(run)}


def _schedule_repeat(db: sqlite3.Connection, record: TriggerRecord, run: int, ended_ms: int) -> None:
    """Repeat an ended run if a limit has rejected its tasks. No event announces that they would fit."""
    if not was_rejected(db, run):
        record.rejections = 0
        record.repeat_ms = 0
        return
    record.repeat_ms = ended_ms + min(FIRST_REPEAT_MS << record.rejections, MAX_REPEAT_MS)
    record.rejections += 1


def record_outcomes(db: sqlite3.Connection, record: TriggerRecord, context: Context) -> None:
    """Store new outcomes in the record, and drop its oldest runs.

    Unfinished runs and the failed one are kept beyond the limit, so that overlapping runs report too.
    """
    ended = [(run, each) for run, each in unrecorded(db, record).items() if each.has_ended]
    for run, outcome in sorted(ended, key=lambda pair: (pair[1].ended_ms, pair[0])):
        record.outcomes[run] = outcome
        if outcome.state == "succeeded":
            record.failed = 0
            record.succeeded_ms = context.wall_of(outcome.ended_ms)
        elif outcome.state == "failed":
            record.failed = run
        if record.settings.source.watch:
            _schedule_repeat(db, record, run, context.wall_of(outcome.ended_ms))
    older = [run for run, _, _ in record.runs[KEPT_RUNS:] if run not in record.outcomes]
    if context.level >= OLDER_RUNS_SINCE:
        kept = {*older[-MAX_OLDER_RUNS:], record.failed}
        if len(older) > MAX_OLDER_RUNS:
            record.gap = f"too many runs were unfinished, so a failure of run {older[0]} raises no alarm"
    else:
        kept = set(older[-1:])
    record.runs = (*record.runs[:KEPT_RUNS], *(each for each in record.runs[KEPT_RUNS:] if each[0] in kept))
    record.outcomes = {run: record.outcomes[run] for run, _, _ in record.runs if run in record.outcomes}
