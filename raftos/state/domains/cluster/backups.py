"""The record of the newest completed backup, and the age at which it raises an alarm. Both are tallies."""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping

from raftos.levels import BACKUP_RECORD_SINCE
from raftos.state.clock import corrected
from raftos.state.command import Ok, Result
from raftos.state.domain import Context
from raftos.state.domains.cluster.types import BackupStatus, RecordBackup, SetBackupMaxAge, ShowBackup
from raftos.state.tally import Tally

_COMPLETED_MS, _REVISION, _MAX_AGE_MS = _NAMES = (
    "backup.completed_ms",
    "backup.revision",
    "backup.max_age_ms",
)
TALLIES = dict.fromkeys(_NAMES, Tally(since=BACKUP_RECORD_SINCE))


def backup_status(tallies: Mapping[str, int]) -> BackupStatus:
    return BackupStatus(*(tallies.get(name) or None for name in _NAMES))


def apply_record(_db: sqlite3.Connection, command: RecordBackup, context: Context) -> Result:
    # Repeated backups of a member that is cut off must not look fresh. Recording raises the revision.
    if context.counts[_REVISION] < command.revision <= context.revision:
        context.counts[_COMPLETED_MS] = context.wall_of(context.time_ms)
        context.counts[_REVISION] = command.revision
    return Ok(backup_status(context.counts))


def apply_max_age(_db: sqlite3.Connection, command: SetBackupMaxAge, context: Context) -> Result:
    context.counts[_MAX_AGE_MS] = command.max_age_ms
    return Ok(backup_status(context.counts))


def show(db: sqlite3.Connection, _query: ShowBackup) -> BackupStatus:
    tallies = dict(db.execute("SELECT name, value FROM tallies WHERE name IN (?, ?, ?)", _NAMES))
    if tallies.get(_COMPLETED_MS):
        tallies[_COMPLETED_MS] = corrected(db, tallies[_COMPLETED_MS])
    return backup_status(tallies)
