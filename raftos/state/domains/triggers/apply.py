"""Applies the commands with which users change and fire triggers."""

from __future__ import annotations

import sqlite3

from msgspec.structs import replace

from raftos.common.cron import time_text
from raftos.levels import OUTCOMES_SINCE, REQUEUED_SCHEDULE_SINCE, RESULTS_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context
from raftos.state.domains.access import OriginField, principals, team_work
from raftos.state.domains.access.team_work import WorkOwner
from raftos.state.domains.tasks import MAX_BULK, Submit, owners
from raftos.state.domains.tasks.admission import Admission
from raftos.state.domains.tasks.apply import apply_submit
from raftos.state.domains.tasks.job_types import REJECTED_VARIABLE
from raftos.state.domains.tasks.lifecycle import cancel_submission, decode_kept
from raftos.state.domains.tasks.outputs import check_destination
from raftos.state.domains.tasks.pipeline_rows import transfer_pipeline
from raftos.state.domains.tasks.references import reference_rejection
from raftos.state.domains.triggers import records, runs
from raftos.state.domains.triggers.records import Occurrence, Settings, TriggerRecord
from raftos.state.domains.triggers.types import (
    ALL_FILES,
    KEPT_RUNS,
    TRIGGERS,
    VARIABLE_PREFIX,
    WATCH_CAUSE,
    ChownTrigger,
    FireTrigger,
    PauseTrigger,
    PutTrigger,
    RemoveTrigger,
    ResumeTrigger,
    TriggerChange,
    TriggerChanged,
    TriggerSource,
)
from raftos.state.limits import shown
from raftos.state.tally import ROW_BYTES, STATE_BYTES

_DROP_SPEC = "DELETE FROM trigger_specs WHERE name = ? RETURNING length(spec)"
_DROP_QUEUE = "DELETE FROM trigger_queue WHERE name = ? RETURNING length(occurrence)"
_PUSH_FIRST = """
INSERT INTO trigger_queue (name, number, occurrence)
SELECT ?1, ifnull(min(number), 0) - 1, ?2 FROM trigger_queue WHERE name = ?1
"""


def editable(
    db: sqlite3.Connection, name: str, origin: OriginField, *, by_operators: bool = False
) -> TriggerRecord | Rejected:
    """Return the trigger's record if the caller may change it, or else a rejection."""
    record = records.load(db, name)
    caller = principals.caller_of(origin)
    if record is None:
        return records.missing(name)
    if caller.delegate:
        return Rejected("denied", "a JWT or task credential cannot change a trigger; use a login's own token")
    roles = ("operator", "admin") if by_operators else ("admin",)
    if principals.is_owner(db, caller, record.origin) or principals.role_of(db, caller) in roles:
        return record
    return team_work.reject_non_member(db, caller, record.origin, f"the trigger {name}") or Rejected(
        "denied", f"the trigger {name} belongs to {shown(record.owner)}; this needs the role {roles[0]}"
    )


def settings_of(command: PutTrigger) -> Settings:
    """Return the settings that a command requests, with the default for `overlap`."""
    overlap = command.overlap or ("skip" if command.source.cron else "queue")
    return Settings(command.source, overlap, command.count, command.priority)


def _start_from_now(record: TriggerRecord, context: Context) -> None:
    """Move a trigger's cursor to the present, so that earlier occurrences do not run."""
    record.longest_step = ()
    record.cursor = context.wall_of(context.time_ms) if record.settings.source.cron else context.revision
    record.alarmed = ()
    record.gap = ""
    record.checked_ms = 0


def _drop(db: sqlite3.Connection, statement: str, name: str, context: Context) -> None:
    """Run a statement that deletes a trigger's rows, and subtract them from the state size."""
    context.counts[STATE_BYTES] -= sum(ROW_BYTES + size for (size,) in db.execute(statement, (name,)))


def first_owner(db: sqlite3.Connection, command: PutTrigger) -> WorkOwner | Rejected:
    """Return the owner of the trigger that a command creates."""
    caller = WorkOwner(command.owner, principals.caller_of(command.origin))
    return team_work.owner_of_named(db, caller, command.team, command.name)


def _new(db: sqlite3.Connection, command: PutTrigger, context: Context) -> TriggerRecord | Rejected:
    """Return an unsaved record for a new trigger, unless the quota or the caller's rights forbid it."""
    if context.counts[TRIGGERS] >= context.most[TRIGGERS]:
        return Rejected("limit_reached", f"the quota `{TRIGGERS}` of {context.most[TRIGGERS]} is reached")
    owner = first_owner(db, command)
    if isinstance(owner, Rejected):
        return owner
    if reason := principals.launch_rejection(db, owner.origin):
        return Rejected("denied", f"the trigger cannot run: {reason}")
    return TriggerRecord(command.name, owner.name, owner.origin, settings_of(command))


def _cancel_unstarted(
    db: sqlite3.Connection, record: TriggerRecord, source: TriggerSource, context: Context
) -> None:
    """Cancel the runs that still wait with the old definition, and queue those that suit `source` again."""
    requeued_causes = {"event", "alarm"} if source == record.settings.source else set()
    if source.cron and context.level >= REQUEUED_SCHEDULE_SINCE:
        requeued_causes.add("cron")
    budget = MAX_BULK
    for run, time_ms, cause in record.runs:
        if not runs.never_started(db, record, run):
            continue
        [(open_tasks, kept)] = db.execute("SELECT open, kept FROM submissions WHERE id = ?", (run,))
        if open_tasks > budget and budget < MAX_BULK:
            return
        budget -= open_tasks
        cancel_submission(db, run, open_tasks, "its trigger was replaced", context)
        if cause in requeued_causes:
            blob = records.encode(
                Occurrence(time_ms, cause, decode_kept(kept).spec.env[f"{VARIABLE_PREFIX}DATA"])
            )
            db.execute(_PUSH_FIRST, (record.name, blob))
            context.counts[STATE_BYTES] += ROW_BYTES + len(blob)
            record.queued += 1


def refuse_work(
    db: sqlite3.Connection, holder: WorkOwner, command: PutTrigger, level: int
) -> Rejected | None:
    """Reject a definition that is meant for another owner, or whose runs its owner could not submit."""
    if rejected := team_work.reject_other_owner("trigger", command.name, holder, command.team):
        return rejected
    owner = holder.origin
    if reason := principals.image_rejection(db, owner, command.spec.image):
        return Rejected("denied", f"the trigger cannot run: {reason}")
    admission = Admission(db, owner, level)
    return (
        team_work.reject_foreign(db, owner, [("write", "trigger", command.name)])
        or owners.reject_foreign(db, owner, command.spec)
        or check_destination(db, owner, command.spec)
        or reference_rejection(db, owner, command.spec, level)
        or admission.check_work(command.spec, command.priority)
        or admission.check_queue(command.count or 1, is_later=True)
    )


def apply_put(db: sqlite3.Connection, command: PutTrigger, context: Context) -> Result:
    """Create a trigger, or replace its definition."""
    is_new = records.load(db, command.name) is None
    record = _new(db, command, context) if is_new else editable(db, command.name, command.origin)
    if isinstance(record, Rejected):
        return record
    if rejected := refuse_work(db, WorkOwner(record.owner, record.origin), command, context.level):
        return rejected
    if command.if_revision not in {None, record.revision}:
        why = "was changed meanwhile; retry" if command.if_revision else "exists; use `trigger add --replace`"
        return Rejected("conflict", f"the trigger {command.name} {why}")
    if context.level >= OUTCOMES_SINCE and not is_new and records.spec_of(db, record.name) != command.spec:
        _cancel_unstarted(db, record, command.source, context)
    former = record.settings.source
    record.settings = settings_of(command)
    if is_new or former != command.source:
        _start_from_now(record, context)
    if not is_new and (former.watch or command.source.watch):
        _drop(db, _DROP_QUEUE, record.name, context)
        record.queued = 0
        record.checked_ms = 0
    record.revision = context.revision
    record.origin = principals.bind(db, record.origin, context)
    _drop(db, _DROP_SPEC, record.name, context)
    blob = records.encode(command.spec)
    db.execute("INSERT INTO trigger_specs (name, spec) VALUES (?, ?)", (record.name, blob))
    context.counts[STATE_BYTES] += ROW_BYTES + len(blob)
    context.counts[TRIGGERS] += is_new
    return records.save(db, record, context)


def apply_pause(db: sqlite3.Connection, command: PauseTrigger | ResumeTrigger, context: Context) -> Result:
    """Pause or resume a trigger. Occurrences during the pause do not run."""
    record = editable(db, command.name, command.origin, by_operators=True)
    if isinstance(record, Rejected):
        return record
    if record.paused:
        _start_from_now(record, context)
    record.paused = isinstance(command, PauseTrigger)
    return records.save(db, record, context)


def apply_chown(db: sqlite3.Connection, command: ChownTrigger, context: Context) -> Result:
    """Give a trigger to another principal."""
    if (record := records.load(db, command.name)) is None:
        return records.missing(command.name)
    owner = principals.new_owner(db, command.principal)
    if isinstance(owner, Rejected):
        return owner
    if context.level >= RESULTS_SINCE and record.runs and record.former_owner is None:
        record.former_owner = record.origin.number
    record.owner = owner[0]
    record.checked_ms = 0
    record.origin = principals.bind(db, owner[1], context)
    record.revision = context.revision
    return records.save(db, record, context)


def apply_remove(db: sqlite3.Connection, command: RemoveTrigger, context: Context) -> Result:
    """Delete a trigger with its spec and its queue."""
    record = editable(db, command.name, command.origin)
    if isinstance(record, Rejected):
        return record
    _drop(db, _DROP_SPEC, record.name, context)
    _drop(db, _DROP_QUEUE, record.name, context)
    db.execute("DELETE FROM triggers WHERE name = ?", (record.name,))
    context.counts[TRIGGERS] -= 1
    context.emit(TriggerChanged(record.name))
    return Ok(TriggerChange(record.name, context.revision))


def apply_fire(db: sqlite3.Connection, command: FireTrigger, context: Context) -> Result:
    """Submit a run of a trigger now, unless it is suspended or the run would overlap."""
    record = editable(db, command.name, command.origin)
    if isinstance(record, Rejected):
        return record
    if reason := records.suspension(db, record):
        return Rejected("denied", f"the trigger {record.name} is suspended: {reason}")
    if run := records.blocking_run(db, record):
        return Rejected("conflict", f"task {run} of {record.name} is unfinished; wait for it, or cancel it")
    result = submit_run(db, record, Occurrence(context.wall_of(context.time_ms), "manual"), context)
    if isinstance(result, Ok):
        records.save(db, record, context)
    return result


def submit_run(db: sqlite3.Connection, record: TriggerRecord, due: Occurrence, context: Context) -> Result:
    """Submit a run and add it to the record. Once per command, because its id is the revision."""
    data = due.data
    # A run that did not succeed may have missed its changes, or have left failures to count.
    if due.cause == WATCH_CAUSE and not runs.has_just_succeeded(db, record):
        data = ALL_FILES
    values = {
        "NAME": record.name,
        "TIME": time_text(due.time_ms),
        "CAUSE": due.cause,
        "DATA": data,
    }
    spec = records.spec_of(db, record.name)
    settings = record.settings
    spec = replace(spec, env=spec.env | {VARIABLE_PREFIX + name: value for name, value in values.items()})
    if due.cause == WATCH_CAUSE and record.runs and runs.was_rejected(db, record.runs[0][0]):
        spec = replace(spec, env=spec.env | {REJECTED_VARIABLE: "1"})
    submit = Submit(
        spec, settings.count, priority=settings.priority, owner=record.owner, origin=record.origin
    )
    result = apply_submit(db, submit, context, is_triggered=True)
    if isinstance(result, Ok):
        _take_over_pipeline(db, record, spec.output_to, context)
        record.runs = ((context.revision, due.time_ms, due.cause), *record.runs)
        if context.level >= OUTCOMES_SINCE:
            runs.record_outcomes(db, record, context)
        else:
            record.runs = record.runs[:KEPT_RUNS]
        record.fired += 1
        record.repeat_ms = 0
    return result


def _take_over_pipeline(
    db: sqlite3.Connection, record: TriggerRecord, folder: str | None, context: Context
) -> None:
    """Give the pipeline of a transferred trigger to its new owner."""
    # The transfer itself is too early: a run of the former owner may still store results after it.
    former = record.former_owner
    heir = record.origin.number
    record.former_owner = None
    if folder and former is not None and heir is not None:
        transfer_pipeline(db, folder, record.name, former=former, heir=heir, context=context)
