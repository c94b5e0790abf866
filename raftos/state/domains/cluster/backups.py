"""The record of the newest completed backup, its maximum age, and damage in its target. All are tallies."""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping

from msgspec.structs import replace

from raftos.levels import BACKUP_DAMAGE_SINCE, BACKUP_RECORD_SINCE, FIRST_LEVEL
from raftos.state.clock import corrected
from raftos.state.command import Ok, Result
from raftos.state.domain import Context
from raftos.state.domains.cluster.types import (
    BackupStatus,
    RecordBackup,
    RecordBackupDamage,
    SetBackupMaxAge,
    ShowBackup,
)
from raftos.state.tally import UNLIMITED, Tally

_COMPLETED_MS, _REVISION, _MAX_AGE_MS = _NAMES = (
    "backup.completed_ms",
    "backup.revision",
    "backup.max_age_ms",
)
_DAMAGE_MS = "backup.damage_ms"
_DAMAGED = "backup.damaged"
_ORIGIN = "backup.origin."
"""With `REVISION.CLUSTER_ID`, the name of a row that a restore adds.

Its value is 0, so it is in no digest, and members of every level and version agree with or without it.
"""
TALLIES = {
    **dict.fromkeys(_NAMES, Tally(since=BACKUP_RECORD_SINCE)),
    **dict.fromkeys((_DAMAGE_MS, _DAMAGED), Tally(since=BACKUP_DAMAGE_SINCE)),
}


def backup_status(tallies: Mapping[str, int]) -> BackupStatus:
    """Build the status of backups from the tallies."""
    return BackupStatus(
        completed_ms=tallies.get(_COMPLETED_MS) or None,
        revision=tallies.get(_REVISION) or None,
        max_age_ms=tallies.get(_MAX_AGE_MS) or None,
        damage_ms=tallies.get(_DAMAGE_MS) or None,
        damaged=bool(tallies.get(_DAMAGED)),
    )


def apply_record(_db: sqlite3.Connection, command: RecordBackup, context: Context) -> Result:
    """Record a completed backup, unless one of the same or a later revision is recorded."""
    # Repeated backups of a member that is cut off must not look fresh. Recording raises the revision.
    if context.counts[_REVISION] < command.revision <= context.revision:
        context.counts[_COMPLETED_MS] = context.wall_of(context.time_ms)
        context.counts[_REVISION] = command.revision
    return Ok(backup_status(context.counts))


def apply_damage(_db: sqlite3.Connection, command: RecordBackupDamage, context: Context) -> Result:
    """Record that damage in a backup target was found or repaired."""
    context.counts[_DAMAGE_MS] = context.wall_of(context.time_ms)
    context.counts[_DAMAGED] = int(not command.repaired)
    return Ok(backup_status(context.counts))


def apply_max_age(_db: sqlite3.Connection, command: SetBackupMaxAge, context: Context) -> Result:
    context.counts[_MAX_AGE_MS] = command.max_age_ms
    return Ok(backup_status(context.counts))


def show(db: sqlite3.Connection, _query: ShowBackup) -> BackupStatus:
    """Return the status of backups, with its dates corrected if the clock was ahead then."""
    tallies = dict(db.execute("SELECT name, value FROM tallies WHERE name GLOB 'backup.*'"))
    for name in (_COMPLETED_MS, _DAMAGE_MS):
        if tallies.get(name):
            tallies[name] = corrected(db, tallies[name])
    status = backup_status(tallies)
    origins = [name.removeprefix(_ORIGIN) for name in tallies if name.startswith(_ORIGIN)]
    if not origins:
        return status
    revision, _, cluster_id = origins[0].partition(".")
    return replace(status, restored_from=cluster_id, restored_revision=int(revision))


def record_origin(db: sqlite3.Connection, cluster_id: str, revision: int) -> None:
    """Record the cluster and revision that a state is being restored from, in place of any earlier ones."""
    db.execute("DELETE FROM tallies WHERE name GLOB ?", (f"{_ORIGIN}*",))
    db.execute(
        "INSERT INTO tallies (name, value, most, since) VALUES (?, 0, ?, ?)",
        (f"{_ORIGIN}{revision}.{cluster_id}", UNLIMITED, FIRST_LEVEL),
    )
