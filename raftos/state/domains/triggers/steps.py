"""The commands of the trigger planner.

One command moves a trigger's cursor and queues the occurrences it passed, so none is lost or repeated.
"""

from __future__ import annotations

import sqlite3
from typing import Annotated, ClassVar

import msgspec

from raftos.levels import OUTCOMES_SINCE, RESULTS_SINCE, SCHEDULE_REWIND_SINCE, TRIGGERS_SINCE
from raftos.state.command import Command, Ok, Rejected, Result, described
from raftos.state.domain import Context, deposed
from raftos.state.domains.tasks import Term
from raftos.state.domains.triggers import records, runs, watches
from raftos.state.domains.triggers.apply import submit_run
from raftos.state.domains.triggers.records import Occurrence, TriggerRecord
from raftos.state.domains.triggers.types import ALL_FILES, MAX_QUEUED, TriggerCommand
from raftos.state.features import since
from raftos.state.tally import ROW_BYTES, STATE_BYTES

MAX_EARLY = 200
_PUSH = """
INSERT INTO trigger_queue (name, number, occurrence)
SELECT ?1, ifnull(max(number), 0) + 1, ?2 FROM trigger_queue WHERE name = ?1
"""
_FIRST = "SELECT number, occurrence FROM trigger_queue WHERE name = ? ORDER BY number LIMIT 1"
_OUTDATED = Rejected("conflict", "the trigger changed after this step was planned")


class Advance(TriggerCommand, frozen=True, tag="triggers.advance"):
    """Queue new occurrences, and submit the oldest queued one if it may start."""

    internal: ClassVar[bool] = True

    term: Term
    modified: Annotated[int, described("The revision of the trigger's last change.")]
    cursor: Annotated[int, described("The new cursor.")]
    alarmed: Annotated[tuple[str, ...], described("The nodes for which the alarm is active.")] = ()
    occurrences: Annotated[tuple[Occurrence, ...], described("Oldest first.")] = ()
    gap: Annotated[str, described("Describes the occurrences that were lost, if any.")] = ""
    grants: Annotated[
        str | msgspec.UnsetType,
        described("With `watch`: the digest of the owner's grants when the occurrences were planned."),
        since(RESULTS_SINCE),
    ] = msgspec.UNSET


class Review(TriggerCommand, frozen=True, tag="triggers.review"):
    """Store the outcomes of the runs that have ended, and which run is stuck."""

    since: ClassVar[int] = OUTCOMES_SINCE
    internal: ClassVar[bool] = True

    term: Term
    stuck: Annotated[int, described("The stuck run's submission; 0 if there is none.", minimum=0)] = 0


class Checkpoint(Command, frozen=True, tag="triggers.checkpoint"):
    """Record how far all triggers have read the events, so that idle ones need no entries of their own."""

    since: ClassVar[int] = TRIGGERS_SINCE
    internal: ClassVar[bool] = True

    term: Term
    revision: Annotated[int, described("The last revision that was read.")]


class Checkpointed(msgspec.Struct, frozen=True):
    revision: int


def apply_checkpoint(db: sqlite3.Connection, command: Checkpoint, context: Context) -> Result:
    """Store the revision up to which all triggers have read the events."""
    if refusal := deposed(command.term, context):
        return refusal
    db.execute("REPLACE INTO trigger_checkpoint (id, revision) VALUES (0, ?)", (command.revision,))
    return Ok(Checkpointed(command.revision))


def apply_review(db: sqlite3.Connection, command: Review, context: Context) -> Result:
    """Store the outcomes of a trigger's ended runs, and which run is stuck."""
    if refusal := deposed(command.term, context):
        return refusal
    if (record := records.load(db, command.name)) is None:
        return records.missing(command.name)
    runs.record_outcomes(db, record, context)
    record.stuck = command.stuck
    return records.save(db, record, context)


def apply_advance(db: sqlite3.Connection, command: Advance, context: Context) -> Result:
    """Move a trigger's cursor, queue its new occurrences, and submit the oldest if it may start."""
    if refusal := deposed(command.term, context):
        return refusal
    record = records.load(db, command.name)
    if record is None or record.modified != command.modified:
        return _OUTDATED
    is_suspended = bool(records.suspension(db, record))
    if is_suspended and not record.queues_while_suspended:
        return _OUTDATED
    if record.settings.source.cron and context.level >= SCHEDULE_REWIND_SINCE:
        _note_step(record, command)
    record.cursor = command.cursor
    record.alarmed = command.alarmed
    record.gap = command.gap or record.gap
    is_running = records.blocking_run(db, record) is not None
    occurrences = command.occurrences
    if record.settings.source.watch:
        occurrences = _note_changes(db, record, command, context)
    accepted = occurrences[: _room(record, is_running=is_running)]
    for blob in map(records.encode, accepted):
        db.execute(_PUSH, (record.name, blob))
        context.counts[STATE_BYTES] += ROW_BYTES + len(blob)
    record.queued += len(accepted)
    record.skipped += len(occurrences) - len(accepted)
    if record.queued and not (is_running or is_suspended):
        [(number, blob)] = db.execute(_FIRST, (record.name,))
        record.blocked = isinstance(
            submit_run(db, record, records.decode_occurrence(blob), context), Rejected
        )
        if not record.blocked:
            db.execute("DELETE FROM trigger_queue WHERE name = ? AND number = ?", (record.name, number))
            context.counts[STATE_BYTES] -= ROW_BYTES + len(blob)
            record.queued -= 1
    return records.save(db, record, context)


def _note_changes(
    db: sqlite3.Connection, record: TriggerRecord, command: Advance, context: Context
) -> tuple[Occurrence, ...]:
    """Merge a watching trigger's occurrences into the one that waits. Returns those left to queue."""
    for each in command.occurrences:
        if each.data == ALL_FILES:
            record.checked_ms = each.time_ms
            record.checked_grants = command.grants or ""
        if record.queued:
            watches.merge(db, record, each, context)
    return () if record.queued else command.occurrences


def _note_step(record: TriggerRecord, command: Advance) -> None:
    """Keep what a schedule needs to return from a wrong clock's future without repeating a time."""
    first_ms, last_ms = record.longest_step or (0, 0)
    next_ms = command.occurrences[0].time_ms if command.occurrences else command.cursor
    if command.cursor < record.cursor:
        record.early = (*record.early, *(record.ran_after(command.cursor) or ()))[-MAX_EARLY:]
        record.longest_step = ()
    elif next_ms - record.cursor >= last_ms - first_ms:
        record.longest_step = record.cursor, next_ms


def _room(record: TriggerRecord, *, is_running: bool) -> int:
    """Return how many more occurrences a trigger may queue, given its `overlap` setting."""
    if record.settings.overlap != "skip":
        return max(MAX_QUEUED - record.queued, 0)
    if is_running or record.queued:
        return 0
    return MAX_QUEUED if record.settings.source.catch_up == "all" else 1
