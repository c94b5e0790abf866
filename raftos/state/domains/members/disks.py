"""Each member's encryption at rest, and the setting "encryption is required" that follows from it.

An encrypted founder turns the setting on. Otherwise it turns on once one member is encrypted, and every other
member that has run is encrypted or declared plaintext. Only a restore into a new cluster turns it off, so no
member is wrong to enforce it from an old state.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.levels import REQUIRED_ENCRYPTION_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context
from raftos.state.domains.members.types import ENCRYPTION_REQUIRED, DiskRecorded, DiskState, RecordDisk
from raftos.state.tally import enabled_level

_DISKS_OF_STARTED = """
SELECT DISTINCT coalesce(disk, 'undeclared') FROM members LEFT JOIN member_disks USING (id)
WHERE state != 'joining'
"""


def apply_record(db: sqlite3.Connection, command: RecordDisk, context: Context) -> Result:
    """Record a member's disk, and require encryption if it is an encrypted founder's, or the last one."""
    if db.execute("SELECT 1 FROM members WHERE id = ?", (command.id,)).fetchone() is None:
        return Rejected("not_found", f"no member has the id {command.id!r}")
    db.execute("REPLACE INTO member_disks (id, disk) VALUES (?, ?)", (command.id, command.disk))
    if command.is_encrypted_founder or _is_converted(db):
        context.counts[ENCRYPTION_REQUIRED] = 1
    return Ok(DiskRecorded(bool(context.counts[ENCRYPTION_REQUIRED])))


def forget(db: sqlite3.Connection, member_id: str, context: Context) -> None:
    """Delete the record of a removed member, which may have been the last without a key."""
    if context.level >= REQUIRED_ENCRYPTION_SINCE:
        db.execute("DELETE FROM member_disks WHERE id = ?", (member_id,))
        if _is_converted(db):
            context.counts[ENCRYPTION_REQUIRED] = 1


def _is_converted(db: sqlite3.Connection) -> bool:
    disks = {disk for (disk,) in db.execute(_DISKS_OF_STARTED)}
    return "encrypted" in disks and "undeclared" not in disks


def on_adopt(db: sqlite3.Connection) -> None:
    """Clear the records and the setting. The new cluster's founders set it again if one is encrypted.

    Every founder must derive the same state, whether or not it has a key.
    """
    if enabled_level(db) >= REQUIRED_ENCRYPTION_SINCE:
        db.execute("DELETE FROM member_disks")
        db.execute("UPDATE tallies SET value = 0 WHERE name = ?", (ENCRYPTION_REQUIRED,))


def recorded(db: sqlite3.Connection) -> dict[str, DiskState]:
    """Return the recorded disks by member id. A member that was always `undeclared` has no record."""
    if enabled_level(db) < REQUIRED_ENCRYPTION_SINCE:
        return {}
    return dict(db.execute("SELECT id, disk FROM member_disks"))


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each record that belongs to no member."""
    member_ids = {member_id for (member_id,) in db.execute("SELECT id FROM members")}
    for member_id in sorted(recorded(db).keys() - member_ids):
        yield f"the disk of {member_id!r} is recorded, but it is no member"
