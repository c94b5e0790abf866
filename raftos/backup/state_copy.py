"""A temporary, checked copy of the state in a snapshot."""

from __future__ import annotations

import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import IO, NamedTuple

from raftos.backup.results import DamagedBackup
from raftos.backup.scratch import single_use_key
from raftos.common.portable import IS_LINUX
from raftos.common.progress import OnPhase, Phase, ignore_phase
from raftos.common.sqlite_features import require_sqlite
from raftos.consensus.snapshots.errors import CorruptSnapshot, NewerSnapshot
from raftos.consensus.snapshots.format import Decoder, Header, Summary
from raftos.errors import InvalidInput, RaftosError
from raftos.levels import FORMAT, unreadable
from raftos.state.restorability import find_fault


class StateCopy(NamedTuple):
    summary: Summary
    db: sqlite3.Connection
    file: IO[bytes]


def require_restorable(db: sqlite3.Connection, header: Header) -> None:
    """Raises DamagedBackup."""
    if fault := find_fault(db, (header.cluster_id, header.index, header.state_hash, header.state_format)):
        raise DamagedBackup(f"the state is damaged: {fault}")


@contextmanager
def open_state_copy(snapshot: IO[bytes], on_phase: OnPhase = ignore_phase) -> Iterator[StateCopy]:
    """Raises DamagedBackup, InvalidInput, StartupError.

    On Linux the copy has no name, so a kill leaves nothing behind.
    """
    require_sqlite()
    with ExitStack() as stack:
        directory = tempfile.TemporaryDirectory(prefix="raftos-backup-")
        path = Path(stack.enter_context(directory), "state")
        with single_use_key(path.parent):
            file = stack.enter_context(path.open("w+b"))
            db = stack.enter_context(closing(sqlite3.connect(path, isolation_level=None)))
            if IS_LINUX:
                directory.cleanup()
        try:
            summary = _extract(snapshot, file, on_phase)
            on_phase(Phase("checking the state"))
            require_restorable(db, summary.header)
            db.execute("PRAGMA journal_mode = OFF")
        except (OSError, sqlite3.Error) as error:
            raise RaftosError(f"cannot check the state: {error}; check the space in TMPDIR") from error
        yield StateCopy(summary, db, file)


def verify_snapshot(snapshot: IO[bytes], on_phase: OnPhase = ignore_phase) -> Summary:
    """Check a snapshot's checksums, and its state unless a development version wrote that."""
    try:
        with open_state_copy(snapshot, on_phase) as copy:
            return copy.summary
    except InvalidInput:
        return _extract(snapshot, None, on_phase)


def _extract(snapshot: IO[bytes], file: IO[bytes] | None, on_phase: OnPhase) -> Summary:
    snapshot.seek(0)
    try:
        decoder = Decoder(snapshot)
        if file is not None and (why := unreadable(min(decoder.header.state_format, FORMAT))):
            raise InvalidInput(f"the state {why}")
        for piece in decoder.chunks():
            if file is not None:
                file.write(piece)
                on_phase(Phase("extracting the state", file.tell(), decoder.header.raw_bytes))
    except NewerSnapshot:
        raise
    except CorruptSnapshot as error:
        raise DamagedBackup(error.message) from error
    if file is not None:
        use_rollback_journal(file)
    assert decoder.summary is not None
    return decoder.summary


def use_rollback_journal(file: IO[bytes]) -> None:
    """Bytes 18 and 19 of SQLite's header select WAL mode, which needs named files beside the database."""
    file.seek(18)
    file.write(b"\x01\x01")
    file.flush()
