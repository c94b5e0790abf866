"""The stored form of triggers and their queues."""

from __future__ import annotations

import sqlite3

import msgspec

from raftos.common.cron import time_text
from raftos.state.command import Ok, Rejected, encode_compact
from raftos.state.domain import Context
from raftos.state.domains.access import Origin, principals
from raftos.state.domains.access.policies import grants_of
from raftos.state.domains.tasks import Spec
from raftos.state.domains.tasks.notices import room_rejection
from raftos.state.domains.tasks.outputs import check_destination
from raftos.state.domains.triggers.types import (
    KEPT_RUNS,
    Overlap,
    TriggerChange,
    TriggerChanged,
    TriggerSource,
)
from raftos.state.limits import shown
from raftos.state.tally import ROW_BYTES, STATE_BYTES


class Occurrence(msgspec.Struct, frozen=True):
    time_ms: int
    cause: str
    data: str = "{}"


class Outcome(msgspec.Struct, frozen=True, array_like=True):
    state: str
    reason: str = ""
    ended_ms: int = 0
    """In cluster time."""

    @property
    def has_ended(self) -> bool:
        return self.state not in {"pending", "running"}


class Settings(msgspec.Struct, frozen=True):
    source: TriggerSource
    overlap: Overlap
    count: int | None
    priority: int


class TriggerRecord(msgspec.Struct, omit_defaults=True):
    name: str
    owner: str
    origin: Origin
    settings: Settings
    revision: int = 0
    """The revision at which the trigger's definition last changed."""
    modified: int = 0
    """The revision of the last change of any kind."""
    cursor: int = 0
    """Occurrences up to here are handled: a wall-clock time for cron, a revision for events."""
    alarmed: tuple[str, ...] = ()
    """The nodes for which the alarm is active; the empty name stands for the cluster."""
    paused: bool = False
    runs: tuple[tuple[int, int, str], ...] = ()
    """Submission, due time and cause; newest first."""
    fired: int = 0
    skipped: int = 0
    queued: int = 0
    gap: str = ""
    """Describes the last occurrences that were lost."""
    blocked: bool = False
    """Whether the last submission was rejected."""
    outcomes: dict[int, Outcome] = {}
    """Those of `runs` that have ended, by submission."""
    failed: int = 0
    """The last run that failed, unless one has succeeded since."""
    stuck: int = 0
    """A run that the leader has found to be stuck."""
    succeeded_ms: int = 0
    """The wall-clock time of the last success."""
    longest_step: tuple[int, ...] = ()
    """The two times between which its schedule advanced furthest without a run, as when a clock jumps."""
    early: tuple[tuple[int, int], ...] = ()
    """The periods that had already run when the cursor was moved back before them."""
    checked_ms: int = 0
    """With `watch`: when a check of all files was last queued. 0 makes the next one due."""
    checked_grants: str = ""
    """With `watch`: the digest of its owner's grants at that time. Other grants make the next one due."""
    rejections: int = 0
    """With `watch`: how many runs in a row have failed because a limit rejected their tasks."""
    repeat_ms: int = 0
    """The wall-clock time at which the last of those is repeated; 0 once another run is submitted."""
    former_owner: int | None = None
    """After a transfer: the number of the last run's owner, until the next run takes over its pipeline."""

    @property
    def queues_while_suspended(self) -> bool:
        """A watching trigger owes a run for every change, and needs only one place in its queue for them."""
        return bool(self.settings.source.watch)

    def ran_after(self, time_ms: int) -> list[tuple[int, int]] | None:
        """Periods that contain every later occurrence that has run or is queued; None if they are unknown."""
        if self.longest_step and self.longest_step[0] <= time_ms < self.longest_step[1]:
            return [(self.longest_step[1], self.cursor)]
        times = [at_ms for _, at_ms, cause in self.runs[:KEPT_RUNS] if cause == "cron"]
        if self.queued or (self.fired and all(each > time_ms for each in times)):
            return None
        return [(each, each) for each in times if each > time_ms]

    @property
    def has_problem(self) -> bool:
        """Whether the record raises TRIGGER_FAILED. `problem_of` says why."""
        return bool(self.stuck or self.blocked or self.failed)


encode = encode_compact
decode_record = msgspec.msgpack.Decoder(TriggerRecord).decode
decode_spec = msgspec.msgpack.Decoder(Spec).decode
decode_occurrence = msgspec.msgpack.Decoder(Occurrence).decode

_UNFINISHED = "SELECT 1 FROM submissions WHERE id = ? AND ended_ms IS NULL"


def missing(name: str) -> Rejected:
    return Rejected("not_found", f"there is no trigger {shown(name)}; `raftos trigger ls` lists them")


def load(db: sqlite3.Connection, name: str) -> TriggerRecord | None:
    row = db.execute("SELECT record FROM triggers WHERE name = ?", (name,)).fetchone()
    return decode_record(row[0]) if row else None


def load_all(db: sqlite3.Connection) -> list[TriggerRecord]:
    return [decode_record(blob) for (blob,) in db.execute("SELECT record FROM triggers ORDER BY name")]


def spec_of(db: sqlite3.Connection, name: str) -> Spec:
    return decode_spec(db.execute("SELECT spec FROM trigger_specs WHERE name = ?", (name,)).fetchone()[0])


def save(db: sqlite3.Connection, record: TriggerRecord, context: Context) -> Ok:
    """Store a trigger's record, and notify watchers."""
    record.modified = context.revision
    db.execute("REPLACE INTO triggers (name, record) VALUES (?, ?)", (record.name, encode(record)))
    context.emit(TriggerChanged(record.name))
    return Ok(TriggerChange(record.name, record.revision))


def blocking_run(db: sqlite3.Connection, record: TriggerRecord) -> int | None:
    """An unfinished run that a new one must not overlap."""
    if record.settings.overlap == "allow":
        return None
    return next((run for run, _, _ in record.runs if db.execute(_UNFINISHED, (run,)).fetchone()), None)


def suspension(db: sqlite3.Connection, record: TriggerRecord) -> str | None:
    """Return why the owner cannot run the trigger now, or None if it can."""
    spec = spec_of(db, record.name)
    if reason := principals.launch_rejection(db, record.origin, spec.image):
        return reason
    if rejected := room_rejection(db, record.origin, spec.notify):
        return rejected.message
    grants = grants_of(db, record.origin.principal)
    if grants.allows("write", "tasks", "") and grants.allows("write", "trigger", record.name):
        return None
    return f"its owner needs write grants for tasks and trigger:{record.name}"


def problem_of(db: sqlite3.Connection, record: TriggerRecord) -> str | None:
    """Return why a trigger's record raises TRIGGER_FAILED, or None if it does not."""
    if record.stuck:
        return f"run {record.stuck} is stuck"
    if not record.blocked:
        return f"run {record.failed} failed" if record.failed else None
    # The record does not say why the submission was rejected.
    rejected = check_destination(db, record.origin, spec_of(db, record.name))
    if rejected:
        return f"runs stay queued because they cannot store their outputs: {rejected.message}"
    return "runs stay queued because the quota `tasks.kept` or a limit of its owner's policy is reached"


def skip_occurrences(db: sqlite3.Connection, context: Context, wall_ms: int) -> None:
    """After a restore, empty the triggers' queues and move their cursors to the present.

    The old cluster has run what was queued or became due after the backup.
    """
    for (size_bytes,) in db.execute("DELETE FROM trigger_queue RETURNING length(occurrence)").fetchall():
        context.counts[STATE_BYTES] -= ROW_BYTES + size_bytes
    for record in load_all(db):
        record.cursor = max(record.cursor, wall_ms) if record.settings.source.cron else context.revision - 1
        record.queued = 0
        record.blocked = False
        record.checked_ms = 0
        record.gap = f"occurrences before the restore at {time_text(wall_ms)} were skipped"
        db.execute("UPDATE triggers SET record = ? WHERE name = ?", (encode(record), record.name))
