"""Assigns a state database that was restored from a backup to a new cluster."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing
from pathlib import Path

from raftos.errors import StartupError
from raftos.levels import FIRST_LEVEL, OLDEST_FORMAT, RESTORED_EVENTS_SINCE
from raftos.state import migrations
from raftos.state.domains.cluster.backups import record_origin
from raftos.state.domains.table import DOMAINS
from raftos.state.recovery import RESTORED
from raftos.state.restorability import BASE_SCHEMA
from raftos.state.tally import CLUSTER_LEVEL, SCHEDULING, UNLIMITED, enabled_level

_SET = "REPLACE INTO tallies (name, value, most, since) VALUES (?, ?, ?, ?)"


def adopt(path: Path, cluster_id: str, *, paused: bool = False) -> None:
    """Assign the state in a closed file to a new cluster, atomically and durably. Raises StartupError.

    The result is deterministic, so members that each do this independently hold equal states. The new
    cluster's first log entry completes the recovery (`recovery.py`); the feature level is raised so that
    older versions, which would apply it differently, cannot open the state. With `paused`, no task, trigger
    or service starts.
    """
    try:
        with closing(sqlite3.connect(f"{path.resolve().as_uri()}?mode=rw", uri=True)) as db:
            db.isolation_level = None
            # Use a rollback journal, so that the state is a single file with no WAL to move along with it.
            db.execute("PRAGMA journal_mode = DELETE")
            db.execute("PRAGMA synchronous = FULL")
            [(found, origin, revision)] = db.execute("SELECT format, cluster_id, revision FROM machine")
            upgrade = migrations.FROM_FIRST_RELEASE if found == OLDEST_FORMAT else ""
            db.executescript(f"BEGIN IMMEDIATE; {upgrade} {BASE_SCHEMA}")
            level = max(enabled_level(db), RESTORED_EVENTS_SINCE)
            migrations.migrate(db, level)
            db.execute(_SET, (CLUSTER_LEVEL, level, UNLIMITED, FIRST_LEVEL))
            db.execute(_SET, (RESTORED, 1, UNLIMITED, FIRST_LEVEL))
            if paused:
                db.execute(_SET, (SCHEDULING, 0, 0, FIRST_LEVEL))
            for domain in DOMAINS:
                if domain.on_adopt and domain.since <= level:
                    domain.on_adopt(db)
            if origin != cluster_id:
                record_origin(db, origin, revision)
            db.execute("DELETE FROM members")
            db.execute("UPDATE machine SET cluster_id = ?", (cluster_id,))
            db.execute("COMMIT")
        _sync(path)
    except (sqlite3.Error, OSError) as error:
        raise StartupError(
            f"cannot assign the state in {path} to another cluster: {error}; extract it again"
        ) from error


def _sync(path: Path) -> None:
    """Flush a file to disk."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
