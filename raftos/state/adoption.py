"""Assigns a restored state to a new cluster."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing
from pathlib import Path

from raftos.errors import StartupError

# The new cluster has an id of its own, so that machines of the old one cannot join it by mistake, and its
# members are other machines. Everything else stays: keys, rooms, events, the memory of requests, revisions,
# the hash. Nothing depends on where or when it is done, so members that each do it alone hold equal states.
# Revisions of etcd keys go on far above all that the old cluster can have reached after the snapshot, and
# what was before is compacted. So a client that comes back with a revision of the old cluster is told to
# read everything anew. It would wait in silence for that revision, and miss all changes until then.

_SKIPPED = 1_000_000_000
"""Revisions, as many as etcd's documentation advises: a week of 1 600 writes a second."""
_GIVE_AWAY = f"""
    BEGIN IMMEDIATE;
    DELETE FROM members;
    UPDATE tallies SET value = value + {_SKIPPED} WHERE name = 'etcd.revision' AND value > 0;
    UPDATE tallies SET value = (SELECT value + 1 FROM tallies WHERE name = 'etcd.revision')
    WHERE name = 'etcd.compacted' AND (SELECT value > 0 FROM tallies WHERE name = 'etcd.revision');
"""  # noqa: S608 - a constant


def adopt(path: Path, cluster_id: str) -> None:
    """Give the state in a closed file to another cluster, durably. Raises StartupError.

    Interrupted, it left the file as it was, or gave it away.
    """
    try:
        with closing(sqlite3.connect(f"{path.resolve().as_uri()}?mode=rw", uri=True)) as db:
            db.isolation_level = None
            # Whole in the one file, with nothing beside it that would have to move along.
            db.execute("PRAGMA journal_mode = DELETE")
            db.execute("PRAGMA synchronous = FULL")
            db.executescript(_GIVE_AWAY)
            db.execute("UPDATE machine SET cluster_id = ?", (cluster_id,))
            db.execute("COMMIT")
        _sync(path)
    except (sqlite3.Error, OSError) as error:
        raise StartupError(
            f"cannot assign the state in {path} to another cluster: {error}; extract it again"
        ) from error


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
