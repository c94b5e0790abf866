"""The table with the record of rotations, and `DOMAIN`."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from raftos.errors import UNDECODABLE
from raftos.levels import AUTHORITY_LINKS_SINCE, RETIRED_REVISION_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context, Domain
from raftos.state.domains.authority.stages import after_report, after_restore
from raftos.state.domains.authority.types import (
    ANSWERS,
    CHANGES,
    RETIRED_REVISION,
    AddLink,
    DropLinks,
    DroppedLinks,
    ReportSecrets,
    RotationRecord,
    RotationRecorded,
)
from raftos.state.integrity import DamagedState
from raftos.state.tally import Tally, enabled_level


def load(db: sqlite3.Connection) -> RotationRecord:
    """Read the record of the cluster secret's rotations; an empty one if there is none.

    Raises DamagedState.
    """
    if enabled_level(db) < AUTHORITY_LINKS_SINCE:
        return RotationRecord()
    row = db.execute("SELECT record FROM secret_rotation").fetchone()
    if row is None:
        return RotationRecord()
    try:
        return msgspec.msgpack.decode(row[0], type=RotationRecord)
    except (*UNDECODABLE, TypeError) as error:  # A damaged page can yield a value of any type.
        raise DamagedState(f"the record of rotations cannot be decoded: {error}") from error


def preview(db: sqlite3.Connection, report: ReportSecrets) -> RotationRecord:
    """Return the rotation's record as it would be after a member's report, without storing it."""
    members = [member_id for (member_id,) in db.execute("SELECT id FROM members")]
    return after_report(load(db), report, members)


def start_record(db: sqlite3.Connection) -> None:
    """Start the record of a new cluster, which cannot be in a rotation from an earlier level."""
    if enabled_level(db) >= AUTHORITY_LINKS_SINCE:
        _write(db, RotationRecord(is_new_cluster=True))


def _write(db: sqlite3.Connection, record: RotationRecord) -> None:
    db.execute("REPLACE INTO secret_rotation (id, record) VALUES (1, ?)", (msgspec.msgpack.encode(record),))


def _store(db: sqlite3.Connection, record: RotationRecord, context: Context) -> None:
    """Write the record of rotations, and update the tallies that follow it."""
    if context.level >= RETIRED_REVISION_SINCE and record.retired != load(db).retired:
        context.counts[RETIRED_REVISION] = context.revision
    _write(db, record)
    context.counts[CHANGES] += 1


def apply_report(db: sqlite3.Connection, command: ReportSecrets, context: Context) -> Result:
    _store(db, preview(db, command), context)
    return Ok(RotationRecorded())


def apply_link(db: sqlite3.Connection, command: AddLink, context: Context) -> Result:
    """Link the CA of a former secret to the current one, and retire that secret."""
    record = load(db)
    old_id = command.link.old_id
    if record.is_rotating or command.link.new_id != record.current or old_id == record.current:
        return Rejected("conflict", "the cluster secret is changing; finish its rotation first")
    others = [link for link in record.links if link.old_id != old_id]
    record = replace(record, links=(*others, command.link))
    if old_id not in record.retired:
        record = replace(record, retired=(*record.retired, old_id))
    if old_id == record.replaced:
        record = replace(record, replaced="")
    _store(db, record, context)
    return Ok(RotationRecorded())


def apply_drop_links(db: sqlite3.Connection, _command: DropLinks, context: Context) -> Result:
    record = load(db)
    if record.incoming:
        return Rejected("conflict", "the rotation in progress needs its link; finish it first")
    _store(db, replace(record, links=(), replaced=""), context)
    return Ok(DroppedLinks(len(record.links)))


def on_restore(db: sqlite3.Connection, context: Context, _wall_ms: int) -> None:
    """Drop the pending link back to the old CA, if the backup was made during a rotation."""
    record = load(db)
    if record.pending:
        _store(db, after_restore(record), context)


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each violated invariant of the record of rotations."""
    record = load(db)
    if record.knows(record.retired):
        yield "a retired cluster secret is in use"
    if any(link.old_id not in record.retired for link in record.links):
        yield "a CA is linked to a successor, but not retired"


DOMAIN = Domain(
    name="authority",
    since=AUTHORITY_LINKS_SINCE,
    commands={ReportSecrets: apply_report, AddLink: apply_link, DropLinks: apply_drop_links},
    queries={},
    answers=ANSWERS,
    events=(),
    tallies={
        CHANGES: Tally(since=AUTHORITY_LINKS_SINCE),
        RETIRED_REVISION: Tally(since=RETIRED_REVISION_SINCE),
    },
    on_restore=on_restore,
    check=check,
)
