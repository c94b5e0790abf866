"""Chunks under 64 KiB: rows of an SQLite file, so that thousands of them share one sync.

All that waits while the disk is busy is written in the next transaction, which is synced before anybody is
told.

A file whose pages are damaged is not repaired but replaced: `small/2/` follows `small/1/`, all that can be
read of the old one and is right moves over, and the old one goes. What could not be read is missing then, and
comes from another member as any missing chunk does.
"""

from __future__ import annotations

import shutil
import sqlite3
import threading
from collections.abc import Collection, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple

import structlog

from raftos.chunks.content import Content, Damaged, Missing, packed, verified
from raftos.durable import make_folder, sync_folder

_SCHEMA = """
CREATE TABLE IF NOT EXISTS chunks (
    name BLOB PRIMARY KEY,
    is_packed INTEGER NOT NULL,
    body BLOB NOT NULL
) STRICT;
"""
"""Earlier versions made this table WITHOUT ROWID, where a search reads the body of every row that it passes.
Both layouts are supported."""
_PRAGMAS = (
    "page_size = 8192",
    "auto_vacuum = INCREMENTAL",
    "journal_mode = WAL",
    "synchronous = FULL",
    # Debian's build overwrites deleted content with zeros unless told otherwise.
    "secure_delete = OFF",
)
_BODY = "CAST(ifnull(body, '') AS BLOB)"
"""A flipped bit can change the type of a value."""
_GET = f"SELECT is_packed, {_BODY} FROM chunks WHERE name = ?"  # noqa: S608 - constants only
_HAS = "SELECT 1 FROM chunks WHERE name = ?"
_HAS_ROW = """
SELECT name = (SELECT name FROM chunks WHERE rowid = entry.rowid) FROM chunks AS entry WHERE name = ?
"""
"""With row ids the index is separate, and can name a row that is unreadable or belongs to another chunk."""
_WITHOUT_ROWID = "SELECT wr FROM pragma_table_list('chunks')"
_PUT = "INSERT OR REPLACE INTO chunks VALUES (?, ?, ?)"
_ADD = "INSERT OR IGNORE INTO chunks VALUES (?, ?, ?)"
_BY_NAME = "SELECT name FROM chunks WHERE name >= ? AND name < ? ORDER BY name"
_BY_ROWID = f"SELECT name, is_packed, {_BODY} FROM chunks ORDER BY rowid"  # noqa: S608 - constants only
_DROP = "DELETE FROM chunks WHERE name = ?"
_DROP_DAMAGED = f"{_DROP} AND {_BODY} = ?"
_OF_THE_DISK = {sqlite3.SQLITE_IOERR, sqlite3.SQLITE_FULL, sqlite3.SQLITE_CANTOPEN}
SALVAGE_ROWS = 256
FREED_PAGES = 2_000
"""So many pages at most go back to the file system after each removal."""
_BROKEN = {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB}

_log = structlog.get_logger(__name__)


class _Change(NamedTuple):
    statement: str
    rows: Sequence[tuple[object, ...]]
    done: Future[None]


class Small:
    """The small chunks of one disk. Methods may be called on any thread, and block or return a future."""

    def __init__(self, folder: Path, aside: Path) -> None:
        self._folder = folder
        self._aside = aside
        make_folder(folder)
        self._thread = ThreadPoolExecutor(1, "small-chunks")
        self._lock = threading.Lock()
        self._waiting: list[_Change] = []
        self._reading = threading.Lock()
        self._writer: sqlite3.Connection
        self._reader: sqlite3.Connection
        self._generation = 0
        self._has_query = _HAS
        try:
            self._open(max(self._generations(), default=1))
            self._take_over()
        except sqlite3.DatabaseError as error:
            if not _is_broken(error):
                raise
            self._replace(self._generation)

    def keep(self, chunks: Iterable[tuple[bytes, Content]]) -> Future[None]:
        """Store chunks durably, all or none. Fails with sqlite3.Error."""
        return self._change(_PUT, [_row(name, content) for name, content in chunks])

    def remove(self, names: Iterable[bytes]) -> Future[None]:
        return self._change(_DROP, [(name,) for name in names])

    def has(self, names: Collection[bytes]) -> set[bytes]:
        """Those that are there, durably. Replaces the file if a lookup shows that it is broken."""
        generation = self._generation
        found, is_broken = self._find(names)
        if is_broken:
            with suppress(sqlite3.Error, OSError):  # On a full disk, the next lookup tries again.
                self._thread.submit(self._replace, generation).result()
            found, _ = self._find(names)
        return found

    def _find(self, names: Iterable[bytes]) -> tuple[set[bytes], bool]:
        """The names that have a row, and whether a page or an index entry is damaged."""
        found, is_broken = set(), False
        with self._reading:
            for name in names:
                try:
                    row = self._reader.execute(self._has_query, (name,)).fetchone()
                except sqlite3.DatabaseError as error:
                    is_broken |= _is_broken(error)
                    continue
                if row and row[0]:
                    found.add(name)
                elif row:
                    is_broken = True
        return found, is_broken

    def peek(self, name: bytes) -> Content | None:
        """The verified content, without waiting for another thread. After None, `read` finds the reason."""
        if not self._reading.acquire(blocking=False):
            return None
        try:
            row = self._reader.execute(_GET, (name,)).fetchone()
            return verified(name, row[1], is_packed=row[0]) if row else None
        except (sqlite3.DatabaseError, Damaged):
            return None
        finally:
            self._reading.release()

    def read(self, name: bytes) -> Content:
        """Raises Missing, Damaged; a damaged copy does not count any more."""
        generation = self._generation
        try:
            with self._reading:
                row = self._reader.execute(_GET, (name,)).fetchone()
        except sqlite3.DatabaseError as error:
            if _is_broken(error):
                self._thread.submit(self._replace, generation).result()
            raise Damaged(f"chunk {name.hex()} cannot be read from this disk: {error}") from error
        if row is None:
            raise Missing(f"chunk {name.hex()} is not on this disk")
        try:
            return verified(name, row[1], is_packed=row[0])
        except Damaged:
            if self._find([name])[1]:  # Deleting by name could remove another chunk's row.
                self._thread.submit(self._replace, generation).result()
                raise
            with suppress(OSError):  # On a full disk, say: the right copy of another member matters more.
                (self._aside / name.hex()).write_bytes(row[1])
            self._change(_DROP_DAMAGED, [(name, row[1])]).result()
            raise

    def names(self, part: int) -> list[bytes]:
        """The names that begin with this byte."""
        generation = self._generation
        try:
            with self._reading:
                rows = self._reader.execute(
                    "SELECT name FROM chunks WHERE name >= ? AND name < ?", _range(part)
                ).fetchall()
        except sqlite3.DatabaseError as error:
            if not _is_broken(error):
                raise
            self._thread.submit(self._replace, generation).result()
            return self.names(part)
        return [name for (name,) in rows]

    def close(self) -> None:
        """Write what waits, then close the file."""
        self._thread.shutdown()
        self._close()

    # Writing.

    def _change(self, statement: str, rows: Sequence[tuple[object, ...]]) -> Future[None]:
        change = _Change(statement, rows, Future())
        with self._lock:
            self._waiting.append(change)
            if len(self._waiting) == 1:
                self._thread.submit(self._write)
        return change.done

    def _write(self) -> None:
        with self._lock:
            changes, self._waiting = self._waiting, []
        try:
            try:
                self._commit(changes)
            except sqlite3.DatabaseError as error:
                if not _is_broken(error):
                    raise
                self._replace(self._generation)
                self._commit(changes)
        except Exception as error:  # noqa: BLE001 - whoever waits is told
            for change in changes:
                change.done.set_exception(error)
        else:
            for change in changes:
                change.done.set_result(None)

    def _commit(self, changes: Sequence[_Change]) -> None:
        db = self._writer
        db.execute("BEGIN IMMEDIATE")
        try:
            for change in changes:
                db.executemany(change.statement, change.rows)
            db.execute("COMMIT")
        except BaseException:
            with suppress(sqlite3.Error):  # Some errors have rolled back already.
                db.execute("ROLLBACK")
            raise
        if any(change.statement == _DROP for change in changes):
            db.execute(f"PRAGMA incremental_vacuum({FREED_PAGES})").fetchall()

    # Generations of the file.

    def _generations(self) -> list[int]:
        return sorted(int(entry.name) for entry in self._folder.iterdir() if entry.name.isdecimal())

    def _open(self, generation: int) -> None:
        """Read and write this file from now on; if that fails, everything is as before."""
        folder = self._folder / str(generation)
        make_folder(folder)
        file = folder / "chunks.sqlite3"
        writer = sqlite3.connect(file, isolation_level=None, check_same_thread=False)
        try:
            for pragma in _PRAGMAS:
                writer.execute(f"PRAGMA {pragma}").fetchall()
            writer.executescript(_SCHEMA)
            has_query = _HAS if writer.execute(_WITHOUT_ROWID).fetchall()[0][0] else _HAS_ROW
            sync_folder(folder)
            reader = sqlite3.connect(file, isolation_level=None, check_same_thread=False)
        except BaseException:
            writer.close()
            raise
        self._writer, self._reader, self._generation = writer, reader, generation
        self._has_query = has_query

    def _close(self) -> None:
        with self._reading:
            self._reader.close()
        self._writer.close()

    def _replace(self, damaged: int) -> None:
        """Begin a new file, and take over what is right in the damaged one, unless that was done already."""
        if damaged != self._generation:
            return
        _log.error("the file of small chunks is damaged, and is replaced")
        with self._reading:
            former = [self._writer, self._reader] if self._generation else []
            self._open(max(self._generations()) + 1)
            for each in former:
                with suppress(sqlite3.Error):
                    each.close()
        self._take_over()

    def _take_over(self) -> None:
        """Move all that can be read from older files to this one; a stop in the middle begins again."""
        *older, _ = self._generations()
        for generation in older:
            folder = self._folder / str(generation)
            with closing(sqlite3.connect(folder / "chunks.sqlite3", isolation_level=None)) as old:
                try:
                    found = _salvage(old)
                    while rows := list(islice(found, SALVAGE_ROWS)):
                        self._commit([_Change(_ADD, rows, Future())])
                except (
                    sqlite3.OperationalError
                ) as error:  # The disk, not the file: the next start tries again.
                    _log.error("small chunks stay where they cannot be read", reason=str(error))
                    continue
            shutil.rmtree(folder)


def _row(name: bytes, content: Content) -> tuple[bytes, int, Content]:
    smaller = packed(content)
    return (name, 0, content) if smaller is None else (name, 1, smaller)


def _range(part: int) -> tuple[bytes, bytes]:
    """All names that begin with a byte lie between these; there is none of 33 bytes."""
    return bytes([part]), bytes([part + 1]) if part < 255 else b"\xff" * 33


def _salvage(db: sqlite3.Connection) -> Iterator[tuple[bytes, int, bytes]]:
    """The intact rows of a damaged file, some of them repeatedly."""
    db.text_factory = bytes
    for name, is_packed, body in _reachable(db):
        with suppress(Damaged):
            verified(name, body, is_packed=is_packed)
            yield name, bool(is_packed), body


def _reachable(db: sqlite3.Connection) -> Iterator[tuple[Any, ...]]:
    """A scan ends at a damaged page, so read from both ends: the table, and each range of its index."""
    for direction in ("ASC", "DESC"):
        yield from _readable(db, f"{_BY_ROWID} {direction}")
    for part in range(256):
        scans = (_readable(db, f"{_BY_NAME} {direction}", *_range(part)) for direction in ("ASC", "DESC"))
        for (name,) in dict.fromkeys(chain(*scans)):  # One by one, so that a damaged row hides no others.
            yield from ((name, *row) for row in _readable(db, _GET, name))


def _readable(db: sqlite3.Connection, query: str, *parameters: bytes) -> Iterator[tuple[Any, ...]]:
    """The rows of a query, up to the first that cannot be read; none if it needs missing row ids."""
    try:
        yield from islice(db.execute(query, parameters), None)  # Hides `close`, which fails after `db.close`.
    except sqlite3.DatabaseError as error:
        if getattr(error, "sqlite_errorcode", 0) & 0xFF in _OF_THE_DISK:
            raise


def _is_broken(error: sqlite3.DatabaseError) -> bool:
    return getattr(error, "sqlite_errorcode", 0) & 0xFF in _BROKEN
