"""One SQLite database of small chunks.

Methods raise Damaged at any sign of damage, and sqlite3.Error or OSError if the disk fails. Only the writer's
connection writes and checkpoints, on one thread, which rules out SQLite's WAL-reset bug.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from raftos.chunks.content import NAME_BYTES, Content, Damaged, packed, verified
from raftos.chunks.salvage import DATABASE, PAGE_BYTES
from raftos.common.durable import DRAFT, make_folder, sync_folder

FREED_PAGES = 256
"""Pages returned to the filesystem in one transaction, which bounds the write-ahead log."""
BUSY_S = 0.2
"""How long a checkpoint waits for readers."""

Row = tuple[bytes, int, Content]

_TABLE = "CREATE TABLE chunks (name BLOB PRIMARY KEY, is_packed INTEGER NOT NULL, body BLOB NOT NULL) STRICT"
_LAYOUTS = {"".join(each.split()) for each in (_TABLE, f"{_TABLE}, WITHOUT ROWID")}
"""Early versions made the table WITHOUT ROWID, where a search reads the body of every row that it passes."""
_CREATE = f"PRAGMA page_size = {PAGE_BYTES}; PRAGMA auto_vacuum = INCREMENTAL; {_TABLE}"
_PRAGMAS = (
    "journal_mode = WAL",
    "synchronous = FULL",
    "cell_size_check = ON",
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
_NAMES = "SELECT name FROM chunks WHERE name >= ? AND name < ? LIMIT ?"
_ERRORS = (sqlite3.DatabaseError, UnicodeDecodeError, MemoryError)
"""Damaged text and damaged lengths cause the last two."""
_DISK_ERRORS = {
    sqlite3.SQLITE_IOERR,
    sqlite3.SQLITE_FULL,
    sqlite3.SQLITE_CANTOPEN,
    sqlite3.SQLITE_PERM,
    sqlite3.SQLITE_BUSY,
}


def row_of(name: bytes, content: Content) -> Row:
    smaller = packed(content)
    return (name, 0, content) if smaller is None else (name, 1, smaller)


def create(folder: Path) -> None:
    """Create an empty database atomically, so that a folder without one is always damaged."""
    draft = folder.with_suffix(DRAFT)
    shutil.rmtree(draft, ignore_errors=True)
    make_folder(draft)
    with closing(sqlite3.connect(draft / DATABASE)) as db:
        db.executescript(_CREATE)
    sync_folder(draft)
    draft.rename(folder)
    sync_folder(folder.parent)


def _is_found(rows: Iterable[tuple[Any, ...]]) -> bool:
    matches = [row[0] for row in rows]
    if not all(matches):
        raise Damaged("the index does not match the table")
    return bool(matches)


class SmallFile:
    """The caller serializes lookups, and separately writes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._path = folder / DATABASE
        if not self._path.exists() or not self._path.stat().st_size:  # SQLite would delete the log.
            raise Damaged("the database is missing or empty")
        with self._detecting(), ExitStack() as stack:
            self._writer = stack.enter_context(closing(self._connect(BUSY_S)))
            tables = self._writer.execute("SELECT sql FROM sqlite_schema WHERE type = 'table'").fetchall()
            layout = "".join("".join(str(sql) for (sql,) in tables).split())
            if layout not in _LAYOUTS:
                raise Damaged("the schema is damaged")
            self._has_query = _HAS if layout.endswith("ROWID") else _HAS_ROW
            for pragma in _PRAGMAS:
                self._writer.execute(f"PRAGMA {pragma}").fetchall()
            self._writer.execute("DELETE FROM chunks WHERE 0")  # A damaged header can forbid writes.
            self._reader = stack.enter_context(closing(self._connect()))
            self.has(bytes(NAME_BYTES))
            self.size_bytes = self._pragma("page_count") * PAGE_BYTES
            stack.pop_all()

    def exists(self) -> bool:
        """Whether the database is still on disk. A deleted one stays usable until it is closed."""
        return self._path.exists()

    def has(self, name: bytes) -> bool:
        return _is_found(self._lookup(self._has_query, name))

    def read(self, name: bytes) -> Content | None:
        row = self._lookup(_GET, name)
        return verified(name, row[0][1], is_packed=bool(row[0][0])) if row else None

    def names(self, first: int, last: int, limit: int = -1) -> list[bytes]:
        """The names whose first byte is in this inclusive range."""
        end = bytes([last]) + b"\xff" * NAME_BYTES
        names = [name for (name,) in self._lookup(_NAMES, bytes([first]), end, limit)]
        if not all(isinstance(name, bytes) and len(name) == NAME_BYTES for name in names):
            raise Damaged("a chunk name is damaged")
        return names

    def check(self) -> None:
        """Check the structure of the whole file. Uses its own connection, so any thread may call it."""
        with self._detecting(), closing(self._connect()) as db:
            db.execute("PRAGMA query_only = ON")
            [(problem,)] = db.execute("PRAGMA integrity_check(1)").fetchall()
        if problem != "ok":
            raise Damaged(problem)

    def put(self, rows: Sequence[Row]) -> None:
        self._commit("INSERT OR REPLACE INTO chunks (name, is_packed, body) VALUES (?, ?, ?)", rows)

    def delete(self, names: Iterable[bytes]) -> None:
        with self._detecting():  # Deleting through a damaged index could remove another chunk's row.
            found = [(name,) for name in names if _is_found(self._writer.execute(self._has_query, (name,)))]
        if found:
            self._commit("DELETE FROM chunks WHERE name = ?", found)
            with suppress(sqlite3.Error):  # On a full disk, the next deletion tries again.
                self.shrink()

    def shrink(self) -> None:
        """Return free pages and the write-ahead log to the filesystem."""
        with self._detecting():
            for _ in range(0, self._pragma("freelist_count"), FREED_PAGES):
                # In Python 3.11, `execute` frees only one page.
                self._writer.executescript(f"PRAGMA incremental_vacuum({FREED_PAGES})")
                self._pragma("wal_checkpoint(PASSIVE)")
            self._pragma("wal_checkpoint(TRUNCATE)")
            self.size_bytes = self._pragma("page_count") * PAGE_BYTES

    def close(self) -> None:
        self._reader.close()
        self._writer.close()

    def _connect(self, timeout_s: float = 5.0) -> sqlite3.Connection:
        uri = f"{self._path.absolute().as_uri()}?mode=rw"
        return sqlite3.connect(
            uri, timeout=timeout_s, isolation_level=None, check_same_thread=False, uri=True
        )

    def _pragma(self, pragma: str) -> int:
        return int(self._writer.execute(f"PRAGMA {pragma}").fetchall()[0][0])

    def _lookup(self, query: str, *parameters: object) -> list[tuple[Any, ...]]:
        try:
            return self._reader.execute(query, parameters).fetchall()
        except _ERRORS:
            with self._detecting():  # Entered only now: this is the path of every read.
                raise

    def _commit(self, statement: str, rows: Sequence[tuple[object, ...]]) -> None:
        with self._detecting():
            self._writer.execute("BEGIN IMMEDIATE")
            try:
                self._writer.executemany(statement, rows)
                self.size_bytes = self._pragma("page_count") * PAGE_BYTES
                self._writer.execute("COMMIT")
            except BaseException:
                with suppress(sqlite3.Error):  # Some errors have rolled back already.
                    self._writer.execute("ROLLBACK")
                raise

    @contextmanager
    def _detecting(self) -> Iterator[None]:
        """The statements are fixed, so any error that is not the disk's means damage."""
        try:
            yield
        except _ERRORS as error:
            code = getattr(error, "sqlite_errorcode", 0) & 0xFF
            is_read_only = code == sqlite3.SQLITE_READONLY and not os.access(self._path, os.W_OK)
            if code in _DISK_ERRORS or is_read_only or isinstance(error, sqlite3.ProgrammingError):
                raise
            raise Damaged(str(error)) from error
