"""A digest of the rows of a state, equal on all members that have applied the same log.

It does not depend on the layout of pages or on the version of SQLite, Python or raftos. It therefore leaves
out the search index, the stored results of requests, whose error texts change between versions, and tallies
that a version has declared but not used.

SQLite encodes the rows in batches of bounded size, without holding the interpreter's lock. An encoding
turns each row into one or more **streams**, and the state's own feature level selects it:

| level     | streams                                      | the row `('a', 7)`  |
|-----------|----------------------------------------------|---------------------|
| up to 8   | one, with texts and blobs in hexadecimal     | `61,7,`             |
| from 9 on | one for each column, with the stored bytes   | `a` + END, and `7,` |
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from itertools import islice
from typing import NamedTuple

from blake3 import blake3

from raftos.levels import RAW_DIGEST_SINCE
from raftos.state.tally import CLUSTER_LEVEL, UNLIMITED, enabled_level

DIGEST_BYTES = 16
BATCH_BYTES = 128 * 1024
"""A batch is read twice, so it fits the page cache of a scan."""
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
_KEY_INDEX = "SELECT name FROM pragma_index_list(?) WHERE origin = 'pk'"
END = "~q7^Zk`3"
NULL = "^8j~`Xw5"
"""Marks cost half as much as lengths. To go unnoticed, damage would have to write one of them exactly."""


class _Stream(NamedTuple):
    fields: list[str]
    """SQL expressions that are never NULL."""
    end: str
    """The text that follows each field."""


def digest_of(db: sqlite3.Connection, between_batches: Callable[[], None] = lambda: None) -> bytes:
    """Hash what the connection's transaction sees. Raises sqlite3.Error, and what the callback raises."""
    db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, MAX_BATCH_BYTES)
    digest = blake3(ascii(db.execute(_TALLIES, (UNLIMITED, CLUSTER_LEVEL)).fetchall()).encode())
    is_raw = enabled_level(db) >= RAW_DIGEST_SINCE
    for (table,) in db.execute(_TABLES).fetchall():
        columns = db.execute(_COLUMNS, (table,)).fetchall()
        digest.update(ascii((table, [(name, key, default) for name, _, key, default in columns])).encode())
        if table == "tallies":
            continue
        kinds = {
            _quoted(name): kind.upper()
            for name, kind, _, _ in columns
            if (table, name) not in _SKIPPED_COLUMNS
        }
        key = [
            _quoted(name) for name, _, position, _ in sorted(columns, key=lambda each: each[2]) if position
        ]
        streams = (
            [_raw_stream(name, kind) for name, kind in kinds.items()]
            if is_raw
            else [_hexadecimal_stream(kinds)]
        )
        hashes = [digest, *(blake3() for _ in streams[1:])]
        for batch in _encoded_rows(db, table, key, streams):
            for each, content in zip(hashes, batch, strict=True):
                each.update(content)
            between_batches()
        for each in hashes[1:]:
            digest.update(each.digest())
    return digest.digest(DIGEST_BYTES)


def _hexadecimal_stream(kinds: dict[str, str]) -> _Stream:
    """Return the stream that encodes all columns of a row, as used up to level 8."""
    fields = [
        f"ifnull({name}, '-')" if kind == "INTEGER" else f"iif({name} IS NULL, '-', hex({name}))"
        for name, kind in kinds.items()
    ]
    return _Stream(fields, ",")


def _raw_stream(name: str, kind: str) -> _Stream:
    """Return the stream that encodes one column's stored bytes, as used from level 9 on."""
    if kind == "INTEGER":
        return _Stream([f"ifnull({name}, '-')"], ",")
    return _Stream([f"ifnull({name}, '{NULL}')"], END)


def _concatenation(stream: _Stream) -> str:
    """Return the SQL aggregate that joins a stream's fields, for all selected rows, into one blob."""
    row = f" || '{stream.end}' || ".join(stream.fields)
    return f"CAST(group_concat({row}, '{stream.end}') AS BLOB)"


def _encoded_rows(
    db: sqlite3.Connection, table: str, key: list[str], streams: list[_Stream]
) -> Iterator[list[bytes]]:
    """Yield a table's rows in the order of its primary key, in batches with the bytes of each stream.

    The sizes of the batches do not affect a stream.
    """
    order = ", ".join(key)
    marks = ", ".join("?" * len(key))
    # An aggregate gets its rows in the order of the index, so the query planner must not choose another.
    index = db.execute(_KEY_INDEX, (table,)).fetchone()
    source = f"FROM {_quoted(table)} " + (f"INDEXED BY {_quoted(index[0])}" if index else "NOT INDEXED")
    rest = f"{source} WHERE ({order}) >= ({marks})"
    encode_rest = f"SELECT {', '.join(map(_concatenation, streams))} {rest}"
    encode_range = f"{encode_rest} AND ({order}) < ({marks})"
    fields = ", ".join(f"CAST({field} AS BLOB)" for stream in streams for field in stream.fields)
    start = db.execute(f"SELECT {order} {source} ORDER BY {order} LIMIT 1").fetchone()
    count = 1
    seen: set[bytes] = set()  # Ends the loop if damage has put keys out of order.
    while (
        start is not None
        and (visit := blake3(ascii((start, count)).encode()).digest(DIGEST_BYTES)) not in seen
    ):
        seen.add(visit)
        if count == 1:  # SQLite would copy a large row for each concatenation, and for each seek.
            for found in db.execute(f"SELECT {order}, {fields} {rest} ORDER BY {order}", start):
                start = found[: len(key)]
                values = iter(found[len(key) :])
                row = [each.end.encode().join([*islice(values, len(each.fields)), b""]) for each in streams]
                if sum(map(len, row)) < BATCH_BYTES // 2:
                    break
                yield row
            else:
                return
        stop = db.execute(
            f"SELECT {order} {rest} ORDER BY {order} LIMIT 1 OFFSET ?", (*start, count)
        ).fetchone()
        try:
            [joined] = db.execute(encode_range, (*start, *stop)) if stop else db.execute(encode_rest, start)
        except sqlite3.DataError:
            if count == 1:
                raise
            count = 1
            continue
        batch = [(content or b"") + each.end.encode() for each, content in zip(streams, joined, strict=True)]
        yield batch
        start = stop
        count = max(1, min(4 * count, count * BATCH_BYTES // sum(map(len, batch))))


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'
