"""Copies the state for a snapshot, and restores it from one.

A copy is made on a thread by `VACUUM INTO`, which reads in one transaction and releases the GIL. It holds
only live rows, and no deleted data. The source is checked first, because the copy of a damaged B-tree can be
well-formed and still lack rows. The copy is not synced.

Until the copy is done the WAL cannot restart, so it grows by everything applied meanwhile.

An exception from `pace` cancels the copy.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from raftos.common.durable import sync_folder
from raftos.errors import StartupError
from raftos.levels import FORMAT, unknown, unreadable
from raftos.state import db_files
from raftos.state.clock import wall_of
from raftos.state.digest import digest_of
from raftos.state.domains.members import ENCRYPTION_REQUIRED
from raftos.state.erasure import erase_removed_words
from raftos.state.integrity import DamagedState, find_damage
from raftos.state.space import page_usage, require_room
from raftos.state.storage import PACE_STEPS, SCAN_CACHE_KIB, connect_reader, is_damage
from raftos.state.tally import enabled_level

_STAMP = "SELECT applied_index, {}, revision, state_hash, format, cluster_id FROM machine"
_IS_SET = "SELECT 1 FROM tallies WHERE name = ? AND value"
_SYNC_BYTES = 8 * 2**20
"""The number of bytes written between fsyncs during a restore; one large fsync would stall those of the Raft
log.
"""


class Copied(NamedTuple):
    """The applied log index, format and cluster id recorded in a state file, with the file's size."""

    applied_index: int
    time_ms: int
    """The wall-clock time of the last applied entry."""
    revision: int
    state_hash: bytes
    format: int
    cluster_id: str
    size_bytes: int
    is_verified: bool = False
    is_disputed: bool = False
    requires_encryption: bool = False


def copied(path: Path) -> Copied:
    """Read the applied log index and other metadata of a closed state file. Raises sqlite3.Error, OSError."""
    with closing(_connect_closed(path)) as db:
        # State files written by older versions may lack the table `clock`.
        has_clock = db.execute("SELECT 1 FROM sqlite_schema WHERE name = 'clock'").fetchone()
        row = db.execute(_STAMP.format(wall_of("time_ms") if has_clock else "time_ms")).fetchone()
        if row is None:
            raise sqlite3.DatabaseError("it holds no state")
        applied_index, time_ms, revision, state_hash, state_format, cluster_id = row
        # A newer format may lack the table. Such a state can be backed up, but not opened.
        required = db.execute(_IS_SET, (ENCRYPTION_REQUIRED,)).fetchone() if state_format <= FORMAT else None
    size_bytes = path.stat().st_size
    return Copied(
        applied_index=applied_index,
        time_ms=time_ms,
        revision=revision,
        state_hash=state_hash,
        format=state_format,
        cluster_id=cluster_id,
        size_bytes=size_bytes,
        requires_encryption=required is not None,
    )


def _connect_closed(path: Path) -> sqlite3.Connection:
    """Open a state file that no other connection uses, read-only."""
    # Without `immutable`, SQLite creates a WAL beside the file even for reading.
    return sqlite3.connect(f"{path.resolve().as_uri()}?mode=ro&immutable=1", uri=True)


def copy_state(
    source: Path, target: Path, *, pinned: bool = False, pace: Callable[[], None] | None = None
) -> Copied:
    """Check a live state database and copy it to `target`, replacing any file there.

    With `pinned`, it copies what `StateView.pin` holds. Raises sqlite3.Error or OSError, and leaves no copy.
    """
    db_files.remove(target)
    try:
        with closing(connect_reader(source, SCAN_CACHE_KIB, shared=pinned)) as state:
            size_bytes, unused_bytes = page_usage(state)
            require_room(target.parent, size_bytes - unused_bytes)
            target.touch(0o644)  # Shows `raftos dev add` that a snapshot has begun.
            state.set_progress_handler(pace, PACE_STEPS)
            _require_intact(state)
            # Allow `VACUUM INTO` to write the copy; the source database is still opened read-only.
            state.execute("PRAGMA query_only = OFF")
            state.execute("PRAGMA synchronous = OFF")
            state.execute("VACUUM INTO ?", (str(target.resolve()),))
        erase_removed_words(target)
        return copied(target)
    except BaseException:  # Never leave a partial copy of the database on disk.
        db_files.remove(target)
        raise


def digest_of_copy(path: Path, between_batches: Callable[[], None]) -> bytes:
    """Hash the rows of a closed state file. Raises sqlite3.Error, and what the callback raises."""
    with closing(_connect_closed(path)) as db:
        return digest_of(db, between_batches)


def restore_file(pieces: Iterable[bytes], folder: Path, *, index: int, state_hash: bytes) -> Path:
    """Durably write a snapshot's pieces to a file in `folder`, and return its path for `Machine.replace`.

    Raises StartupError on a disk error, or if the state does not match the `index` and `state_hash` of the
    snapshot's header. Errors from `pieces` propagate. No file is left after an error.
    """
    path = folder / db_files.INCOMING_NAME
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        db_files.remove(path)
        _write(path, pieces)
        sync_folder(folder)
        sync_folder(folder.parent)
        with closing(_connect_closed(path)) as db:
            # Check integrity, because versions before 0.4.0 could take a snapshot of a corrupt database.
            _require_intact(db)
        _require_position(copied(path), index, state_hash)
    except (sqlite3.Error, OSError) as error:
        db_files.remove(path)
        if is_damage(error):
            raise StartupError(f"the state in the snapshot of index {index} is damaged: {error}") from error
        raise StartupError(f"cannot restore a state into {folder}: {error}; free some space") from error
    # Remove the partly restored database on any other error too: a failure to read the snapshot, a mismatch
    # with its header, or a bug.
    except BaseException:
        db_files.remove(path)
        raise
    return path


def _require_intact(db: sqlite3.Connection) -> None:
    if damage := find_damage(db):
        raise DamagedState(damage)


def _require_position(found: Copied, index: int, state_hash: bytes) -> None:
    if (found.applied_index, found.state_hash) != (index, state_hash):
        raise StartupError(
            f"the state in the snapshot of index {index} is at index {found.applied_index} with hash "
            f"{found.state_hash.hex()}, its header says {state_hash.hex()}; use another snapshot"
        )


def _write(path: Path, pieces: Iterable[bytes]) -> None:
    """Write the pieces to a new file, and sync it in steps."""
    with path.open("wb", buffering=0) as file:
        unsynced_bytes = 0
        for piece in pieces:
            rest = memoryview(piece)
            while rest:
                rest = rest[file.write(rest) :]
            unsynced_bytes += len(piece)
            if unsynced_bytes >= _SYNC_BYTES:
                os.fdatasync(file.fileno())
                unsynced_bytes = 0
        os.fsync(file.fileno())


def require_usable(path: Path, cluster_id: str, newer_than: int = -1) -> Copied:
    """Return the log position of a state file before a member uses it.

    Raises StartupError if the file belongs to another cluster, is unreadable or unsupported, or is not newer
    than `newer_than`.
    """
    try:
        found = copied(path)
        _require_readable(path, found.format)
    except (sqlite3.Error, OSError) as error:
        raise StartupError(f"cannot read the state in {path}: {error}; extract it again") from error
    if found.cluster_id != cluster_id:
        raise StartupError(
            f"the state in {path} belongs to cluster {found.cluster_id!r}, not to {cluster_id!r}; "
            "use a snapshot of this cluster"
        )
    if found.applied_index <= newer_than:
        raise StartupError(
            f"the state in {path} is at index {found.applied_index}, this member has applied {newer_than}; "
            "the current state was left unchanged"
        )
    return found


def _require_readable(path: Path, state_format: int) -> None:
    """Raise StartupError unless this version supports the file's format and its feature level."""
    if why := unreadable(state_format):
        raise StartupError(f"the state in {path} {why}")
    with closing(_connect_closed(path)) as db:
        level = enabled_level(db)
    if why := unknown(level):
        raise StartupError(f"the state in {path} cannot be used: {why}")
