"""Stores what a sync last saw, for one directory, cluster and folder, and locks the directory.

A record is an SQLite file, so that a watch reads and writes only the names that change. A damaged record
counts as none. It also has the directory's place. A small file beside it has the conflict copies that no sync
has reported yet.
"""

from __future__ import annotations

import asyncio
import errno
import os
import time
from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from raftos.client.files.dir_sync.decision import FOLDER, UNSEEN, Seen
from raftos.client.files.dir_sync.place import Place, has_moved_to
from raftos.client.files.dir_sync.types import ConflictCopy
from raftos.client.files.hash_cache import cache_file, make_cache_folder
from raftos.client.files.trees import is_within, lineage
from raftos.common.durable import write_json
from raftos.common.portable import lock_file
from raftos.errors import UNDECODABLE, Conflict, RaftosError

if TYPE_CHECKING:
    import sqlite3

LOCK_POLL_S = 0.05

_ENCODING = ("utf-8", "surrogatepass")
"""A local name need not be valid Unicode."""
_SCHEMA = """CREATE TABLE IF NOT EXISTS seen (
    name BLOB PRIMARY KEY, local TEXT NOT NULL, stored TEXT NOT NULL, mode INTEGER, changing TEXT,
    intended TEXT NOT NULL, intended_mode INTEGER, replaced TEXT NOT NULL) WITHOUT ROWID"""
_PLACE_SCHEMA = "CREATE TABLE IF NOT EXISTS place (id INTEGER PRIMARY KEY, encoded BLOB NOT NULL)"
_COLUMNS = "name, local, stored, mode, changing, intended, intended_mode, replaced"
"""The name, and then the fields of `Seen`."""
_SELECT = f"SELECT {_COLUMNS} FROM seen"  # noqa: S608 - constants
_REPLACE = f"REPLACE INTO seen ({_COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, ?, ?)"  # noqa: S608
_NOT_DAMAGE = ("SQLITE_BUSY", "SQLITE_CANTOPEN", "SQLITE_FULL", "SQLITE_IOERR", "SQLITE_READONLY")
"""The errors after which the record may be intact. To ignore it then would overwrite unseen changes."""


class _DamagedError(OSError):
    """SQLite cannot make sense of the file."""


class Record:
    """The methods block, and raise RaftosError or OSError if the disk fails."""

    def __init__(self, directory: Path, folder: str, *, cluster: str, cluster_id: str) -> None:
        cache = cache_file(directory)
        self._stem = f"{cache.name}-{_short_hash(folder)}"
        self._cluster = _short_hash(cluster)
        self._file = cache.with_name(f"{self._stem}-{self._cluster}-{_short_hash(cluster_id)}.record")
        self._conflicts_file = self._file.with_suffix(".conflicts")
        self._is_damaged = False
        self.place: Place | None = None
        """Where the directory was. `read` sets it, and `write` stores it."""

    def follow_rename(self, directory: Path, *, is_dry_run: bool) -> None:
        """Take over the record that a directory had under its former path, unless it has one."""
        if self._file.exists() or not directory.exists():
            return
        for file in self._file.parent.glob(f"*-{self._file.name.partition('-')[2]}"):
            place = _place_in(file)
            if place is None or not has_moved_to(place, directory):
                continue
            if is_dry_run:
                self._file = file
            else:
                with suppress(FileNotFoundError):
                    file.with_suffix(".conflicts").rename(self._conflicts_file)
                file.rename(self._file)
            return

    def read(self, scope: Collection[str] | None = None) -> dict[str, Seen] | None:
        """Return all entries, or those at, above and below the names in `scope`. None without a record."""
        if not self._file.exists():
            return None
        try:
            with self._open() as db:
                if scope is None and db.execute("PRAGMA quick_check").fetchone() != ("ok",):
                    raise _DamagedError  # noqa: TRY301 - a query can return nonsense without an error
                rows = db.execute(_SELECT) if scope is None else _rows_around(db, scope)
                entries = {row[0].decode(*_ENCODING): Seen(*row[1:]) for row in rows}
                self.place = _read_place(db)
                return entries
        except (_DamagedError, AttributeError, TypeError, UnicodeError, *UNDECODABLE):
            self._is_damaged = True
            return None

    def has_file_outside(self, scope: Collection[str]) -> bool:
        """Whether both sides had a file that is neither at nor below the names in `scope`."""
        query = "SELECT name FROM seen WHERE local != '' AND stored NOT IN ('', ?)"
        with self._open() as db:
            return any(
                not is_within(name.decode(*_ENCODING), scope) for (name,) in db.execute(query, (FOLDER,))
            )

    def has_predecessor(self, *, of_any_name: bool) -> bool:
        """Whether the directory and folder have a record for another cluster id, as before a restore."""
        pattern = f"{self._stem}-{'*' if of_any_name else self._cluster}-*.record"
        return any(each != self._file for each in self._file.parent.glob(pattern))

    def write(self, changes: Mapping[str, Seen]) -> None:
        """Replace these entries atomically and durably. UNSEEN deletes one."""
        rows = [
            (name.encode(*_ENCODING), *msgspec.structs.astuple(seen))
            for name, seen in changes.items()
            if seen != UNSEEN
        ]
        deleted = [(name.encode(*_ENCODING),) for name, seen in changes.items() if seen == UNSEEN]
        if self._is_damaged:
            self._file.unlink(missing_ok=True)
            self._is_damaged = False
        with self._open() as db, db:
            db.execute("BEGIN IMMEDIATE")
            db.execute(_SCHEMA)
            db.execute(_PLACE_SCHEMA)
            if self.place is not None:
                db.execute(
                    "REPLACE INTO place (id, encoded) VALUES (1, ?)", (msgspec.msgpack.encode(self.place),)
                )
            db.executemany(_REPLACE, rows)
            db.executemany("DELETE FROM seen WHERE name = ?", deleted)

    def read_conflicts(self) -> list[ConflictCopy]:
        """Return the conflict copies that an earlier sync was about to make, and has not reported."""
        with suppress(FileNotFoundError, *UNDECODABLE):
            return msgspec.json.decode(self._conflicts_file.read_bytes(), type=list[ConflictCopy])
        return []

    def write_conflicts(self, conflicts: Sequence[ConflictCopy]) -> None:
        """Replace the unreported conflict copies atomically and durably."""
        try:
            write_json(self._conflicts_file, conflicts)
        except OSError as error:
            raise _unusable(self._file, error.strerror) from error

    def forget_conflicts(self) -> None:
        with suppress(OSError):  # The next sync then reports them again.
            self._conflicts_file.unlink()

    @contextmanager
    def _open(self) -> Iterator[sqlite3.Connection]:
        import sqlite3  # No other part of the client needs it.

        try:
            with closing(sqlite3.connect(self._file, isolation_level=None)) as db:
                yield db
        except sqlite3.DatabaseError as error:
            if getattr(error, "sqlite_errorname", "").startswith(_NOT_DAMAGE):
                raise _unusable(self._file, str(error)) from error
            raise _DamagedError(f"the sync's record {self._file} is damaged ({error}); delete it") from error


def _read_place(db: sqlite3.Connection) -> Place | None:
    row = db.execute("SELECT encoded FROM place").fetchone()
    return None if row is None else msgspec.msgpack.decode(row[0], type=Place)


def _place_in(file: Path) -> Place | None:
    """Return the place in another directory's record; None if that is unreadable."""
    import sqlite3

    with suppress(sqlite3.Error, TypeError, *UNDECODABLE), closing(sqlite3.connect(file)) as db:
        return _read_place(db)
    return None


def _rows_around(db: sqlite3.Connection, scope: Collection[str]) -> sqlite3.Cursor:
    """Select the rows at, above and below some names."""
    # "0" follows "/", and a zero byte makes the next possible name.
    ranges = [(f"{name}/", f"{name}0") for name in scope]
    ranges += {(each, f"{each}\0") for name in scope for each in ("", *lineage(name))}
    db.execute("CREATE TEMP TABLE ranges (low BLOB, high BLOB)")
    db.executemany(
        "INSERT INTO ranges (low, high) VALUES (?, ?)",
        [(low.encode(*_ENCODING), high.encode(*_ENCODING)) for low, high in ranges],
    )
    return db.execute(
        _SELECT.replace("FROM", "FROM ranges CROSS JOIN") + " WHERE name >= low AND name < high"
    )


def _short_hash(text: str) -> str:
    return sha256(os.fsencode(text)).hexdigest()[:16]


def is_unrecordable(directory: Path) -> bool:
    """Whether a directory has no record, and this user may not create one, as in a read-only container."""
    cache = cache_file(directory)
    with suppress(OSError):
        if any(cache.parent.glob(f"{cache.name}-*.record")):
            return False
    try:
        make_cache_folder()
    except OSError as error:
        return error.errno not in {errno.ENOSPC, errno.EDQUOT}
    return not os.access(cache.parent, os.W_OK)


def _unusable(file: Path, cause: str | None) -> RaftosError:
    return RaftosError(
        f"cannot record the sync in {file.parent}: {cause}; free space, or set RAFTOS_HOME to a writable path"
    )


@asynccontextmanager
async def locked(directory: Path, timeout_s: float) -> AsyncIterator[None]:
    """Exclude other syncs of a directory. Raises Conflict if one still runs after `timeout_s`."""
    file = cache_file(directory).with_suffix(".lock")
    try:
        make_cache_folder()
        lock = file.open("ab")
    except OSError as error:
        raise _unusable(file, error.strerror) from error
    deadline = time.monotonic() + timeout_s
    with lock:
        while not _try_lock(lock.fileno()):
            if time.monotonic() > deadline:
                raise Conflict(f"another sync of {str(directory)!r} is running; stop it, or wait for it")
            await asyncio.sleep(LOCK_POLL_S)
        yield


def _try_lock(descriptor: int) -> bool:
    try:
        lock_file(descriptor)
    except BlockingIOError:
        return False
    return True
