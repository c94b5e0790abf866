"""Copies a job's outputs to its folder `Spec.output_to`, in the command that records the task's success.

So the folder has all outputs of a successful attempt, and none of another, and the job itself needs no access
to it. `results.py` decides which files they replace.
A group (`together`) succeeds or restarts as a whole, so the last success in it stores the outputs of all.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Iterable
from typing import NamedTuple

import msgspec

from raftos.levels import OUTPUT_FOLDERS_SINCE, OUTPUT_RECORDS_SINCE, RESULTS_SINCE
from raftos.state.command import Rejected
from raftos.state.domain import Context
from raftos.state.domains.access import Origin
from raftos.state.domains.access.grants import MissingGrant
from raftos.state.domains.files import tree_copy
from raftos.state.domains.files.tree import find
from raftos.state.domains.tasks.causes import LAUNCHER_FAILED, NOT_STORED, Cause
from raftos.state.domains.tasks.lifecycle import StoredSubmission, decode_kept
from raftos.state.domains.tasks.output_types import WRITER_HEADER, Writer, writer_in
from raftos.state.domains.tasks.owners import grants_for_results
from raftos.state.domains.tasks.results import Attempt, ItemStore, Note
from raftos.state.domains.tasks.spec import (
    FAILED,
    MAX_OUTPUT_ENTRIES,
    MAX_REASON_BYTES,
    NUMBER_BITS,
    REUSED_JOBS_VARIABLE,
    RUNNING,
    SUCCEEDED,
    Spec,
    name_of,
    rank_of,
)
from raftos.state.domains.tasks.types import Ending, OutputNote
from raftos.state.tally import enabled_level

_KEPT = "SELECT kept FROM submissions WHERE id = ?"
_ATTEMPTS = "SELECT id, attempt, state, item FROM tasks WHERE id BETWEEN ? AND ? ORDER BY id"
_IS_CURRENT = f"SELECT 1 FROM tasks WHERE id = ? AND attempt = ? AND node = ? AND state = {RUNNING}"
_RECORD = f"""
UPDATE tasks SET output_attempt = attempt WHERE id = ? AND attempt = ? AND node = ? AND state = {RUNNING}
"""
_FAILED = f"""
SELECT CAST(item AS TEXT), kept FROM tasks JOIN submissions ON submissions.id = tasks.id >> {NUMBER_BITS}
WHERE tasks.id = ? AND state = {FAILED} AND item IS NOT NULL
"""
_HAS_OUTPUTS = "SELECT 1 FROM tasks WHERE id = ? AND output_attempt = attempt"


class _Attempt(NamedTuple):
    """A row of `_ATTEMPTS`: a task's latest attempt."""

    task: int
    number: int
    state: int
    item: bytes | None

    @property
    def source(self) -> Attempt:
        return Attempt(self.task, None if self.item is None else self.item.decode())


def check_destination(db: sqlite3.Connection, origin: Origin | None, spec: Spec) -> Rejected | None:
    """Reject a spec whose owner cannot store outputs in its folder."""
    if spec.output_to is None:
        return None
    if origin is not None:
        grants = grants_for_results(db, origin)
        if not grants.allows("write", "files", spec.output_to):
            return Rejected("denied", MissingGrant("write", "files", spec.output_to).message)
    return tree_copy.check_folder(db, spec.output_to)


def store_outputs(db: sqlite3.Connection, endings: Iterable[Ending], context: Context) -> list[Ending]:
    """Let the attempts that succeed now store their outputs. Returns the endings that this changes."""
    if context.level < OUTPUT_FOLDERS_SINCE:
        return []
    submissions: dict[int, StoredSubmission | None] = {}
    succeeding = set()
    changed = []
    for ending in endings:
        number = ending.task >> NUMBER_BITS
        if number not in submissions:
            row = db.execute(_KEPT, (number,)).fetchone()
            submissions[number] = decode_kept(row[0]) if row else None
        kept = submissions[number]
        if ending.exit_code != 0 or kept is None:
            continue
        if context.level >= OUTPUT_RECORDS_SINCE and kept.spec.has_manifest:
            _record_outputs(db, ending, kept.spec)
        if kept.spec.output_to is None:
            continue
        if not db.execute(_IS_CURRENT, (ending.task, ending.attempt, ending.node)).fetchone():
            continue  # It has been replaced, or is being stopped.
        succeeding.add(ending.task)
        attempts = _completed_by(db, ending.task, kept, succeeding)
        outcome = _store(db, attempts, kept, context) if attempts else None
        if outcome:
            changed.append(_with_outcome(ending, outcome))
    return changed


def _with_outcome(ending: Ending, outcome: Rejected | Note) -> Ending:
    if isinstance(outcome, Rejected):
        reason = _shortened(f"{NOT_STORED}: {outcome.message}")
        return msgspec.structs.replace(
            ending, exit_code=LAUNCHER_FAILED, reason=reason, result=b"", cause=Cause.NOT_STORED
        )
    if ending.cause is Cause.RESULT_DROPPED:  # Clients treat that as a failure, so it comes first.
        return msgspec.structs.replace(ending, reason=_shortened(f"{ending.reason}; {outcome.text}"))
    return msgspec.structs.replace(ending, reason=_shortened(outcome.text), cause=outcome.cause)


def _shortened(reason: str) -> str:
    return reason.encode()[:MAX_REASON_BYTES].decode(errors="ignore")


def note_failures(db: sqlite3.Connection, endings: Iterable[Ending], context: Context) -> None:
    """Record the items whose commands have failed for the last time. A node's trouble does not count."""
    if context.level < RESULTS_SINCE:
        return
    for ending in endings:
        row = db.execute(_FAILED, (ending.task,)).fetchone() if ending.exit_code else None
        kept = decode_kept(row[1]) if row else None
        if row and kept and kept.spec.output_to is not None:
            ItemStore(db, kept, Attempt(ending.task, row[0]), context).note_failure()


def _record_outputs(db: sqlite3.Connection, ending: Ending, spec: Spec) -> None:
    """Record that an attempt has stored files. One that has none leaves no folder, as a deletion does."""
    folder = find(db, _output_folder(spec, ending.task, ending.attempt)).folder
    if folder is not None and folder.files:
        db.execute(_RECORD, (ending.task, ending.attempt, ending.node))


def has_outputs(db: sqlite3.Connection, task: int) -> bool:
    """Whether a task's latest attempt is known to have stored files."""
    return enabled_level(db) >= OUTPUT_RECORDS_SINCE and bool(db.execute(_HAS_OUTPUTS, (task,)).fetchone())


def note_of(db: sqlite3.Connection, task: int) -> OutputNote | msgspec.UnsetType:
    """Return what the reason of a successful task says about its outputs, if anything."""
    if enabled_level(db) < RESULTS_SINCE:
        return msgspec.UNSET
    [(cause,)] = db.execute("SELECT cause FROM tasks WHERE id = ?", (task,))
    if cause == Cause.SUPERSEDED:
        return "superseded"
    return "replaced" if cause == Cause.REPLACED else msgspec.UNSET


def _completed_by(
    db: sqlite3.Connection, task: int, kept: StoredSubmission, succeeding: Collection[int]
) -> list[_Attempt]:
    """Return the attempts whose outputs are due with a task's success: all of its group, or none yet."""
    size = kept.together or 1
    first = task - rank_of(task, size)
    attempts = [_Attempt(*row) for row in db.execute(_ATTEMPTS, (first, first + size - 1))]
    is_complete = all(each.state == SUCCEEDED or each.task in succeeding for each in attempts)
    return attempts if is_complete else []


def _store(
    db: sqlite3.Connection, attempts: list[_Attempt], kept: StoredSubmission, context: Context
) -> Rejected | Note | None:
    """Store the outputs of all these attempts, or of none."""
    if rejected := check_destination(db, kept.origin, kept.spec):
        return rejected
    sources = {_output_folder(kept.spec, each.task, each.number): each.source for each in attempts}
    if context.level >= RESULTS_SINCE:
        return ItemStore(db, kept, attempts[0].source, context).store(sources)
    return _store_with_headers(db, sources, kept, context)


def _store_with_headers(
    db: sqlite3.Connection, sources: dict[str, Attempt], kept: StoredSubmission, context: Context
) -> Rejected | None:
    """Store outputs as level 13 does: in any order, and with their task in a header."""
    folder = kept.spec.output_to or ""
    writers = {source: Writer.of(*each) for source, each in sources.items()}
    entries = tree_copy.plan_copy(db, list(writers), folder, MAX_OUTPUT_ENTRIES, context)
    if isinstance(entries, Rejected):
        return entries
    reused_jobs = set(kept.spec.env.get(REUSED_JOBS_VARIABLE, "").split(","))
    planned: dict[str, Writer] = {}
    for entry in entries:
        if entry.content is None:
            continue
        writer = writers[entry.source]
        earlier = planned.get(entry.to) or writer_in(entry.replaced_headers)
        if earlier and earlier.clashes_with(writer, reused_jobs):
            return Rejected("conflict", earlier.clash_text(writer, entry.to))
        planned[entry.to] = writer
    headers = {
        source: {WRITER_HEADER: msgspec.json.encode(each).decode()} for source, each in writers.items()
    }
    tree_copy.copy(db, entries, headers, kept.owner, context)
    return None


def _output_folder(spec: Spec, task: int, attempt: int) -> str:
    """Return where the launcher stores an attempt's outputs. Repeats `launcher/layout.py`."""
    root = spec.argv[1].rsplit("/", 2)[0]
    return f"{root}/runs/{task >> NUMBER_BITS}/{name_of(task)}/{attempt}/output"
