"""Copies a job's outputs to its folder `Spec.output_to`, in the command that records the task's success.

So the folder has all outputs of a successful attempt, and none of another, and the job itself needs no access
to it. Each copy names its task in a header, by which the next task of the same run recognizes a clash.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Iterable
from zlib import crc32

import msgspec

from raftos.levels import OUTPUT_FOLDERS_SINCE
from raftos.state.command import Rejected
from raftos.state.domain import Context
from raftos.state.domains.access import Origin
from raftos.state.domains.access.grants import missing_grant
from raftos.state.domains.files import tree_copy
from raftos.state.domains.tasks.causes import LAUNCHER_FAILED, NOT_STORED
from raftos.state.domains.tasks.lifecycle import StoredSubmission, decode_kept
from raftos.state.domains.tasks.owners import grants_for_results
from raftos.state.domains.tasks.spec import (
    MAX_OUTPUT_ENTRIES,
    MAX_REASON_BYTES,
    NUMBER_BITS,
    REUSED_JOBS_VARIABLE,
    RUNNING,
    Spec,
    name_of,
)
from raftos.state.domains.tasks.types import Ending
from raftos.state.limits import shown

WRITER_HEADER = "task"
_SHOWN_ITEM_CHARACTERS = 100
"""Two items and a path must fit into a reason."""

_KEPT = "SELECT kept FROM submissions WHERE id = ?"
_ITEM = f"SELECT item FROM tasks WHERE id = ? AND attempt = ? AND node = ? AND state = {RUNNING}"


class Writer(msgspec.Struct, frozen=True, array_like=True):
    """The task that has stored a file."""

    task: int
    item_checksum: int
    shown_item: str

    def clashes_with(self, later: Writer, reused_jobs: Collection[str]) -> bool:
        """Whether both results must be kept. A rerun of an item replaces its result.

        A task without an item has no input of its own, so it is never rerun while its job is reused.
        """
        job = self.task >> NUMBER_BITS
        if job == later.task >> NUMBER_BITS:
            return self.task != later.task
        is_same_item = bool(self.shown_item) and self.item_checksum == later.item_checksum
        return str(job) in reused_jobs and not is_same_item

    def __str__(self) -> str:
        return f"{name_of(self.task)} ({self.shown_item})" if self.shown_item else name_of(self.task)


def check_destination(db: sqlite3.Connection, origin: Origin | None, spec: Spec) -> Rejected | None:
    """Reject a spec whose owner cannot store outputs in its folder."""
    if spec.output_to is None:
        return None
    if origin is not None:
        grants = grants_for_results(db, origin)
        if not grants.allows("write", "files", spec.output_to):
            return Rejected("denied", missing_grant("write", "files", spec.output_to).message)
    return tree_copy.check_folder(db, spec.output_to)


def store_outputs(db: sqlite3.Connection, endings: Iterable[Ending], context: Context) -> list[Ending]:
    """Let the attempts that succeed now store their outputs. Returns a failure for each that cannot."""
    if context.level < OUTPUT_FOLDERS_SINCE:
        return []
    submissions: dict[int, StoredSubmission | None] = {}
    failures = []
    for ending in endings:
        number = ending.task >> NUMBER_BITS
        if number not in submissions:
            row = db.execute(_KEPT, (number,)).fetchone()
            submissions[number] = decode_kept(row[0]) if row else None
        kept = submissions[number]
        if ending.exit_code != 0 or kept is None or kept.spec.output_to is None:
            continue
        if rejected := _store(db, ending, kept, kept.spec.output_to, context):
            reason = f"{NOT_STORED}: {rejected.message}".encode()[:MAX_REASON_BYTES]
            failure = msgspec.structs.replace(
                ending, exit_code=LAUNCHER_FAILED, reason=reason.decode(errors="ignore"), result=b""
            )
            failures.append(failure)
    return failures


def _store(
    db: sqlite3.Connection, ending: Ending, kept: StoredSubmission, folder: str, context: Context
) -> Rejected | None:
    """Store one attempt's outputs, unless it has been replaced or is being stopped."""
    row = db.execute(_ITEM, (ending.task, ending.attempt, ending.node)).fetchone()
    if row is None:
        return None
    if rejected := check_destination(db, kept.origin, kept.spec):
        return rejected
    entries = tree_copy.plan_copy(db, _output_folder(kept.spec, ending), folder, MAX_OUTPUT_ENTRIES, context)
    if isinstance(entries, Rejected):
        return entries
    item = row[0] or b""
    reused_jobs = set(kept.spec.env.get(REUSED_JOBS_VARIABLE, "").split(","))
    writer = Writer(ending.task, crc32(item), item.decode()[-_SHOWN_ITEM_CHARACTERS:])
    for entry in entries:
        earlier = _writer_in(entry.replaced_headers)
        if earlier and earlier.clashes_with(writer, reused_jobs):
            clash = f"tasks {earlier} and {writer} both wrote {shown(entry.to)}"
            return Rejected("conflict", f"{clash}; name each task's outputs after its item")
    headers = {WRITER_HEADER: msgspec.json.encode(writer).decode()}
    tree_copy.copy(db, entries, headers, kept.owner, context)
    return None


def _output_folder(spec: Spec, ending: Ending) -> str:
    """Return where the launcher stores an attempt's outputs. Repeats `launcher/layout.py`."""
    root = spec.argv[1].rsplit("/", 2)[0]
    return f"{root}/runs/{ending.task >> NUMBER_BITS}/{name_of(ending.task)}/{ending.attempt}/output"


def _writer_in(headers: dict[str, str]) -> Writer | None:
    try:
        return msgspec.json.decode(headers.get(WRITER_HEADER, ""), type=Writer)
    except msgspec.MsgspecError:  # It is missing, or a client has set it.
        return None
