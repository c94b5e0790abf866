"""Stores what a sync last saw, for one directory, cluster and folder, and locks the directory.

A record is an SQLite file, so that a watch reads and writes only the names that change. A damaged record
has no entries. It also has the directory's place. A small file beside it has the conflict copies that no sync
has reported yet.

A record starts in `RAFTOS_HOME`, and the first two-way sync moves it into the directory's marker. A
**pointer** then stays behind, so that the mount point of a missing disk is not taken for a new directory.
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

from raftos.client.files.dir_sync import marker
from raftos.client.files.dir_sync.decision import FOLDER, UNSEEN, Seen
from raftos.client.files.dir_sync.listing import Listing
from raftos.client.files.dir_sync.place import Place, has_moved_to
from raftos.client.files.dir_sync.types import ConflictCopy
from raftos.client.files.excludes import SYNC_FOLDER
from raftos.client.files.hash_cache import cache_file, make_cache_folder
from raftos.client.files.tree_copy import parents_of
from raftos.client.files.trees import is_within, lineage
from raftos.common.durable import write_file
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
_ADD_COLUMN = "ALTER TABLE seen ADD COLUMN is_downloaded INTEGER NOT NULL DEFAULT 0"
"""The records of 0.12.0 lack it."""
_COLUMNS = "name, local, stored, mode, changing, intended, intended_mode, replaced, is_downloaded"
"""The name, and then the fields of `Seen`, in the table's order."""
_REPLACE = f"REPLACE INTO seen ({_COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)"  # noqa: S608
_NOT_DAMAGE = ("SQLITE_BUSY", "SQLITE_CANTOPEN", "SQLITE_FULL", "SQLITE_IOERR", "SQLITE_READONLY")
"""The errors after which the record may be intact. To ignore it then would overwrite unseen changes."""


class _DamagedError(OSError):
    """SQLite cannot make sense of the file."""


class Record:
    """The methods block, and raise RaftosError or OSError if the disk fails."""

    def __init__(self, directory: Path, folder: str, *, cluster: str, cluster_id: str) -> None:
        cache = cache_file(directory)
        self._directory = directory
        self._folder = folder
        self._cluster = _short_hash(cluster)
        self._cluster_id = _short_hash(cluster_id)
        self._home_prefix = f"{cache.name}-"
        self.name = self._name_for(folder)
        """Stands for the folder and the cluster, in the names of files."""
        self._at_home = cache.with_name(f"{self._home_prefix}{self.name}.record")
        self._inside = self._file_in(directory, folder)
        self._pointer = cache.with_name(f"{self._home_prefix}{_short_hash(folder)}-{self._cluster}.pointer")
        self._file = self._at_home
        """The one in use: `_inside` or `_at_home`, or for a dry run the one that it would take over."""
        self._is_damaged = False
        self.place: Place | None = None
        """Where the directory was. `read` sets it, and `write` stores it."""

    def _name_for(self, folder: str) -> str:
        return f"{_short_hash(folder)}-{self._cluster}-{self._cluster_id}"

    def _file_in(self, directory: Path, folder: str) -> Path:
        return directory / SYNC_FOLDER / f"{self._name_for(folder)}.record"

    @property
    def _conflicts_file(self) -> Path:
        return self._file.with_suffix(".conflicts")

    def find(self, *, is_dry_run: bool) -> None:
        """Choose the file: the directory's own, or else the one in `RAFTOS_HOME`, also after a rename."""
        is_inside = os.access(self._inside, os.R_OK)
        if is_inside and marker.is_writable(self._directory):
            self._file = self._inside
            if not is_dry_run:
                self.move_inside()
        elif self._at_home.exists():
            return
        elif not is_inside:
            self._follow_rename(is_dry_run=is_dry_run)
        elif is_dry_run:
            self._file = self._inside
        else:  # The directory has become read-only.
            write_file(self._at_home, self._inside.read_bytes())

    def _follow_rename(self, *, is_dry_run: bool) -> None:
        """Take over the record that the directory had under its former path."""
        if not self._directory.exists():
            return
        for file in self._at_home.parent.glob(f"*-{self.name}.record"):
            place = _place_in(file)
            if place is None or not has_moved_to(place, self._directory):
                continue
            if is_dry_run:
                self._file = file
            else:
                with suppress(FileNotFoundError):
                    file.with_suffix(".conflicts").rename(self._conflicts_file)
                file.rename(self._file)
            return

    def is_elsewhere(self) -> bool:
        """Whether the record has gone into a directory that is no longer at this path."""
        return self._file != self._inside and self._read_pointer() not in {
            None,
            marker.read_id(self._directory),
        }

    def was_inside(self) -> bool:
        """Whether a two-way sync has kept the record in the directory, even if it is unusable now."""
        return os.path.lexists(self._inside) or self._read_pointer() is not None

    def written_ms(self) -> float:
        """Return when the record, which exists, last changed."""
        return self._file.stat().st_mtime * 1000

    def _read_pointer(self) -> str | None:
        with suppress(FileNotFoundError):
            return self._pointer.read_text("utf-8", "replace")
        return None

    def move_inside(self) -> None:
        """Keep the record in the directory, which is marked, and leave a pointer."""
        marker_id = marker.read_id(self._directory)
        if self._read_pointer() != marker_id:
            write_file(self._pointer, marker_id.encode())
        if self._file != self._inside:
            if self._inside.exists():
                raise Conflict(f"another sync of {str(self._directory)!r} has just run; run this one again")
            conflicts = self.read_conflicts()
            if conflicts:
                marker.write_shared(self._inside.with_suffix(".conflicts"), msgspec.json.encode(conflicts))
            if self._file.exists() and not self._is_damaged:  # `read` has rolled back a killed write.
                marker.write_shared(self._inside, self._file.read_bytes())
            self.forget_conflicts()
            self._file = self._inside
        self._at_home.unlink(missing_ok=True)

    def read(self, scope: Collection[str] | None, listing: Listing) -> dict[str, Seen] | None:
        """Return all entries, or those at, above and below the names in `scope`. None without a record."""
        if not self._file.exists():
            return None
        try:
            with _open(self._file) as db:
                if scope is None and db.execute("PRAGMA quick_check").fetchone() != ("ok",):
                    raise _DamagedError  # noqa: TRY301 - a query can return nonsense without an error
                rows = db.execute("SELECT * FROM seen") if scope is None else _rows_around(db, scope)
                entries = _entries_of(rows, listing)
                self.place = _read_place(db)
                return entries
        except (_DamagedError, AttributeError, TypeError, UnicodeError, *UNDECODABLE):
            self._is_damaged = True
            return None

    def has_file_outside(self, scope: Collection[str]) -> bool:
        """Whether both sides had a file that is neither at nor below the names in `scope`."""
        query = "SELECT name FROM seen WHERE local != '' AND stored NOT IN ('', ?)"
        with _open(self._file) as db:
            return any(
                not is_within(name.decode(*_ENCODING), scope) for (name,) in db.execute(query, (FOLDER,))
            )

    def has_predecessor(self, *, of_any_name: bool) -> bool:
        """Whether the directory and folder have a record for another cluster id, as before a restore."""
        pattern = f"{_short_hash(self._folder)}-{'*' if of_any_name else self._cluster}-*.record"
        found = set(self._at_home.parent.glob(self._home_prefix + pattern))
        with suppress(PermissionError):  # The marker is another user's.
            found.update(self._inside.parent.glob(pattern))
        return bool(found - {self._at_home, self._inside})

    def write(self, changes: Mapping[str, Seen]) -> None:
        """Replace these entries atomically and durably. UNSEEN deletes one."""
        if self._is_damaged:
            self._file.unlink(missing_ok=True)
            self._is_damaged = False
        if self._file == self._inside:
            marker.create_shared(self._file)  # SQLite would leave out the group's write access.
        _write(self._file, changes, self.place)
        for file, shared in self._overlapping(changes):
            with suppress(OSError, RaftosError):  # That sync then finds a needless conflict.
                _write(file, shared, None)

    def _overlapping(self, changes: Mapping[str, Seen]) -> Iterator[tuple[Path, dict[str, Seen]]]:
        """Yield the records of two-way syncs above and inside this one, with their part of the changes."""
        directory = self._directory.resolve()
        folder = self._folder
        prefix = ""
        while changes and folder and directory.name == folder.rpartition("/")[2]:
            prefix = f"/{directory.name}{prefix}"
            directory = directory.parent
            folder = folder.rpartition("/")[0]
            file = self._file_in(directory, folder)
            if os.access(file, os.W_OK):
                yield file, {prefix + name: seen for name, seen in changes.items() if name}
        for top in {each for parent in parents_of(list(changes)) for each in lineage(parent)}:
            file = self._file_in(self._directory / top[1:], self._folder + top)
            if os.access(file, os.W_OK):
                inside = [name for name in changes if name.startswith(f"{top}/")]
                yield file, {name.removeprefix(top): changes[name] for name in inside}

    def read_conflicts(self) -> list[ConflictCopy]:
        """Return the conflict copies that an earlier sync was about to make, and has not reported."""
        with suppress(FileNotFoundError, *UNDECODABLE):
            return msgspec.json.decode(self._conflicts_file.read_bytes(), type=list[ConflictCopy])
        return []

    def write_conflicts(self, conflicts: Sequence[ConflictCopy]) -> None:
        """Replace the unreported conflict copies atomically and durably."""
        try:
            marker.write_shared(self._conflicts_file, msgspec.json.encode(conflicts))
        except OSError as error:
            raise _unusable(self._file, error.strerror) from error

    def forget_conflicts(self) -> None:
        with suppress(OSError):  # The next sync then reports them again.
            self._conflicts_file.unlink()


@contextmanager
def _open(file: Path) -> Iterator[sqlite3.Connection]:
    import sqlite3  # No other part of the client needs it.

    try:
        with closing(sqlite3.connect(file, isolation_level=None)) as db:
            yield db
    except sqlite3.DatabaseError as error:
        if getattr(error, "sqlite_errorname", "").startswith(_NOT_DAMAGE):
            raise _unusable(file, str(error)) from error
        raise _DamagedError(f"the sync's record {file} is damaged ({error}); delete it") from error


def _write(file: Path, changes: Mapping[str, Seen], place: Place | None) -> None:
    rows = (
        (name.encode(*_ENCODING), *msgspec.structs.astuple(seen))
        for name, seen in changes.items()
        if seen != UNSEEN
    )
    deleted = ((name.encode(*_ENCODING),) for name, seen in changes.items() if seen == UNSEEN)
    with _open(file) as db, db:
        db.execute("BEGIN IMMEDIATE")
        db.execute(_SCHEMA)
        if not db.execute("SELECT 1 FROM pragma_table_info('seen') WHERE name = 'is_downloaded'").fetchone():
            db.execute(_ADD_COLUMN)
        db.execute(_PLACE_SCHEMA)
        if place is not None:
            db.execute("REPLACE INTO place (id, encoded) VALUES (1, ?)", (msgspec.msgpack.encode(place),))
        db.executemany(_REPLACE, rows)
        db.executemany("DELETE FROM seen WHERE name = ?", deleted)


def _entries_of(rows: sqlite3.Cursor, listing: Listing) -> dict[str, Seen]:
    """Decode rows. They share their names and digests with the listing, which halves their memory."""
    nodes = listing.stored.nodes
    entries = dict.fromkeys(nodes, UNSEEN)  # An assignment keeps these keys.
    modes: dict[int | None, int | None] = {}
    for encoded, local, stored, mode, *rest in rows:
        name = encoded.decode(*_ENCODING)
        listed = nodes.get(name)
        if listed is not None and local == stored == listed.sha256:
            entries[name] = Seen(listed.sha256, listed.sha256, modes.setdefault(mode, mode), *rest)
        else:
            entries[name] = Seen(local, stored, mode, *rest)
    for name in [name for name, seen in entries.items() if seen is UNSEEN]:
        del entries[name]
    return entries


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
    return db.execute("SELECT seen.* FROM ranges CROSS JOIN seen WHERE name >= low AND name < high")


def _short_hash(text: str) -> str:
    return sha256(os.fsencode(text)).hexdigest()[:16]


def is_unrecordable(directory: Path, folder: str) -> bool:
    """Whether a directory has no record, and this user may not create one, as in a read-only container."""
    cache = cache_file(directory)
    patterns = {cache.parent: f"{cache.name}-*", directory / SYNC_FOLDER: f"{_short_hash(folder)}-*.record"}
    for parent, pattern in patterns.items():
        with suppress(OSError):
            if any(parent.glob(pattern)):
                return False
    try:
        make_cache_folder()
    except OSError as error:
        return error.errno not in {errno.ENOSPC, errno.EDQUOT}
    return not os.access(cache.parent, os.W_OK)


def _unusable(file: Path, cause: str | None) -> RaftosError:
    remedy = "make it writable" if file.parent.name == SYNC_FOLDER else "set RAFTOS_HOME to a writable path"
    return RaftosError(f"cannot record the sync in {file.parent}: {cause}; free space, or {remedy}")


@asynccontextmanager
async def locked(directory: Path, timeout_s: float, *, is_inside: bool = False) -> AsyncIterator[None]:
    """Exclude other syncs of a directory. Raises Conflict if one still runs after `timeout_s`.

    The lock inside the marker also excludes other users. It keeps the disk busy, so hold it only for one run.
    """
    file = directory / SYNC_FOLDER / "lock" if is_inside else cache_file(directory).with_suffix(".lock")
    try:
        if is_inside:
            marker.create_shared(file)
        else:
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
