"""A digest of the rows of a state, equal on all members that have applied the same log.

It does not depend on the layout of pages or on the version of SQLite, Python or raftos. It therefore leaves
out the search index, the stored results of requests, whose error texts change between versions, and tallies
that a version has declared but not used.

SQLite encodes the rows in batches of bounded size, without holding the interpreter's lock.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator

from blake3 import blake3

from raftos.state.tally import CLUSTER_LEVEL, UNLIMITED

DIGEST_BYTES = 16
BATCH_BYTES = 256 * 1024
MAX_BATCH_BYTES = 16 * 2**20
"""Room for the largest row in hexadecimal. A larger batch fails, and is repeated with fewer rows."""

_TABLES = """
    SELECT name FROM sqlite_schema AS own WHERE type = 'table' AND rootpage > 0 AND NOT EXISTS (
        SELECT 1 FROM sqlite_schema WHERE type = 'table' AND rootpage = 0 AND own.name GLOB name || '_*'
    ) AND name NOT GLOB 'sqlite_*' ORDER BY name
"""
"""All but virtual tables and their shadow tables."""
_COLUMNS = "SELECT name, type, pk, dflt_value FROM pragma_table_info(?)"
_TALLIES = """
    SELECT name, value, most FROM tallies
    WHERE value != 0 OR (most != ? AND since <= (SELECT max(value, 1) FROM tallies WHERE name = ?))
    ORDER BY name
"""
_SKIPPED_COLUMNS = {("requests", "results")}


def digest_of(db: sqlite3.Connection, between_batches: Callable[[], None] = lambda: None) -> bytes:
    """Hash what the connection's transaction sees. Raises sqlite3.Error, and what the callback raises."""
    db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, MAX_BATCH_BYTES)
    digest = blake3(ascii(db.execute(_TALLIES, (UNLIMITED, CLUSTER_LEVEL)).fetchall()).encode())
    for (table,) in db.execute(_TABLES).fetchall():
        columns = db.execute(_COLUMNS, (table,)).fetchall()
        digest.update(ascii((table, [(name, key, default) for name, _, key, default in columns])).encode())
        if table != "tallies":
            for batch in _encoded_rows(db, table, columns):
                digest.update(batch)
                between_batches()
    return digest.digest(DIGEST_BYTES)


def _encoded_rows(
    db: sqlite3.Connection, table: str, columns: list[tuple[str, str, int, str | None]]
) -> Iterator[bytes]:
    """The rows in the order of their primary key. The concatenation does not depend on the batch sizes."""
    key = [_quoted(name) for name, _, position, _ in sorted(columns, key=lambda each: each[2]) if position]
    fields = [
        _encoded(_quoted(name), kind) for name, kind, _, _ in columns if (table, name) not in _SKIPPED_COLUMNS
    ]
    row = " || ".join(f"{each} || ','" for each in fields)
    order, source = ", ".join(key), _quoted(table)
    rest = f"FROM {source} WHERE ({order}) >= ({', '.join('?' * len(key))}) ORDER BY {order}"
    encode = f"SELECT CAST(group_concat(row, '') AS BLOB) FROM (SELECT {row} AS row {rest} LIMIT ?)"  # noqa: S608
    # The count ends the loop if damage has put keys out of order.
    [(remaining,)] = db.execute(f"SELECT count(*) FROM {source}")  # noqa: S608
    start = db.execute(f"SELECT {order} FROM {source} ORDER BY {order} LIMIT 1").fetchone()  # noqa: S608
    singly = f"SELECT {order}, {', '.join(f'CAST({each} AS BLOB)' for each in fields)} {rest} LIMIT ?"
    count = 1
    while start is not None and remaining > 0:
        if count == 1:  # SQLite would copy a large row for each concatenation, and for each seek.
            for found in db.execute(singly, (*start, remaining)):
                start, encoded = found[: len(key)], b",".join((*found[len(key) :], b""))
                if len(encoded) < BATCH_BYTES // 2:
                    break
                yield encoded
                remaining -= 1
            else:
                return
        try:
            batch: bytes = db.execute(encode, (*start, count)).fetchone()[0] or b""
        except sqlite3.DataError:
            if count == 1:
                raise
            count = 1
            continue
        yield batch
        start = db.execute(f"SELECT {order} {rest} LIMIT 1 OFFSET ?", (*start, count)).fetchone()
        remaining -= count
        count = max(1, min(4 * count, count * BATCH_BYTES // max(1, len(batch))))


def _encoded(column: str, kind: str) -> str:
    if kind.upper() == "INTEGER":
        return f"ifnull({column}, '-')"
    return f"iif({column} IS NULL, '-', hex({column}))"


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'
