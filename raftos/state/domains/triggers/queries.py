"""Reads triggers and their runs."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

import msgspec
from msgspec.structs import asdict, replace

from raftos.common.cron import next_occurrence
from raftos.errors import InvalidInput, NotFound
from raftos.state.clock import wall_of
from raftos.state.domains.tasks import waits
from raftos.state.domains.tasks.spec import Spec, defined_command, job_of
from raftos.state.domains.triggers import records, runs
from raftos.state.domains.triggers.records import TriggerRecord
from raftos.state.domains.triggers.types import (
    KEPT_RUNS,
    ListTriggers,
    ShowTrigger,
    Trigger,
    TriggerDetail,
    TriggerRun,
    Triggers,
)

_SUBMITTED = f"SELECT {wall_of('created_ms')} FROM submissions WHERE id = ?"  # noqa: S608 - a constant


def _run(
    db: sqlite3.Connection, record: TriggerRecord, submission: int, time_ms: int, cause: str
) -> TriggerRun:
    """Describe one run of a trigger, with its current state."""
    found = runs.state_of(db, record, submission)
    is_blocked = found.state == "pending" and waits.is_blocked(found.reason)
    return TriggerRun(
        task=str(submission),
        time_ms=time_ms,
        cause=cause,
        state=found.state,
        reason=found.reason,
        blocked=is_blocked or msgspec.UNSET,
    )


def _summary(db: sqlite3.Connection, record: TriggerRecord) -> Trigger:
    """Derive a trigger's status, including its next and last runs, from its record."""
    source = record.settings.source
    suspension = records.suspension(db, record)
    next_ms = None
    if source.cron and not (record.paused or suspension):
        try:
            next_ms = next_occurrence(source.cron, source.zone, record.cursor)
        except InvalidInput as error:  # This member's time zone data is older.
            suspension = error.message
    return Trigger(
        name=record.name,
        state="paused" if record.paused else "suspended" if suspension else "active",
        owner=record.owner,
        revision=record.revision,
        source=source,
        overlap=record.settings.overlap,
        next_ms=next_ms,
        last=_run(db, record, *record.runs[0]) if record.runs else None,
        fired=record.fired,
        skipped=record.skipped,
        queued=record.queued,
        warning=suspension or "; ".join(filter(None, (records.problem_of(db, record), record.gap))),
        failing=not record.paused and bool(suspension or record.has_problem),
        succeeded_ms=record.succeeded_ms or None,
    )


def list_triggers(db: sqlite3.Connection, _query: ListTriggers) -> Triggers:
    return Triggers([_summary(db, record) for record in records.load_all(db)])


def show_trigger(db: sqlite3.Connection, query: ShowTrigger) -> TriggerDetail:
    """Return a trigger's status, command and recent runs. Raises NotFound."""
    row = db.execute(
        "SELECT record, spec FROM triggers NATURAL JOIN trigger_specs WHERE name = ?", (query.name,)
    ).fetchone()
    if row is None:
        raise NotFound(records.missing(query.name).message)
    record_blob, spec_blob = row
    record = records.decode_record(record_blob)
    spec = records.decode_spec(spec_blob)
    return TriggerDetail(
        **asdict(_summary(db, record)),
        spec=replace(spec, env={}),
        command=defined_command(job_of(spec), spec.argv),
        principal=record.origin.principal,
        env=sorted(spec.env),
        count=record.settings.count,
        priority=record.settings.priority,
        runs=[_run(db, record, *each) for each in record.runs[:KEPT_RUNS]],
    )


def submitted_ms(db: sqlite3.Connection, run: int) -> int:
    """The wall-clock time at which a stored run was submitted."""
    return int(db.execute(_SUBMITTED, (run,)).fetchone()[0])


def checkpoint(db: sqlite3.Connection) -> int:
    """The revision up to which all triggers have handled their events."""
    return int(db.execute("SELECT ifnull(max(revision), 0) FROM trigger_checkpoint").fetchone()[0])


def specs_containing(db: sqlite3.Connection, needle: bytes) -> Iterator[Spec]:
    """The specs of the triggers whose encoding contains `needle`."""
    rows = db.execute("SELECT spec FROM trigger_specs WHERE instr(spec, ?)", (needle,))
    return (records.decode_spec(blob) for (blob,) in rows)
