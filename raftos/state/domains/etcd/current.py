"""Reads current rows with fixed statements, for a caller that encodes them itself and holds a transaction.

Each statement bounds its own rows, so it bypasses the row factory with which `ShortReader` counts them. That
reader's limits on time and on the size of a value still apply.
"""

from __future__ import annotations

import sqlite3
from functools import cache
from typing import Any

from raftos.state.domains.etcd.rows import CURRENT, Layout, layout_of, within
from raftos.state.domains.etcd.types import REVISION, Range
from raftos.state.tally import CLUSTER_LEVEL

Row = tuple[bytes, int, int, int, bytes, int]
"""The fields of a `Pair`, in order."""
RowId = tuple[int, int]
"""The revision that wrote a row, and the row's position in that revision."""

_POSITION = "SELECT value + 1, (SELECT value FROM tallies WHERE name = ?) FROM tallies WHERE name = ?"


def position(db: sqlite3.Connection) -> tuple[int, Layout]:
    """Return the current revision, and the layout of the rows."""
    [(revision, level)] = _fetch(db, _POSITION, (CLUSTER_LEVEL, REVISION))
    return revision, layout_of(level)


def key_rows(db: sqlite3.Connection, layout: Layout, key: bytes) -> list[Row]:
    """Return a key's current row, or none."""
    return _fetch(db, _select_by_key(layout), (key,))


def row_ids(db: sqlite3.Connection, layout: Layout, query: Range, limit: int) -> list[RowId]:
    """Return the ids of a range's first current rows in key order, from the index alone."""
    keys, values = within(query.key, query.range_end)
    select = f"SELECT mod, sub FROM {layout.current} WHERE {keys} AND {CURRENT} ORDER BY key LIMIT {limit}"  # noqa: S608 - constants, here and below
    return _fetch(db, select, values)


def row_by_id(db: sqlite3.Connection, layout: Layout, row_id: RowId) -> Row:
    row: Row = _fetch(db, _select_by_id(layout), row_id)[0]
    return row


@cache
def _select_by_key(layout: Layout) -> str:
    return f"SELECT {_columns(layout)} FROM {layout.current} WHERE key = ? AND {CURRENT}"  # noqa: S608


@cache
def _select_by_id(layout: Layout) -> str:
    return f"SELECT {_columns(layout)} FROM etcd_rows WHERE mod = ? AND sub = ?"  # noqa: S608


def _columns(layout: Layout) -> str:
    return f"key, created, mod, version, {layout.value}, lease"


def _fetch(db: sqlite3.Connection, select: str, values: Any) -> list[Any]:
    cursor = db.cursor()
    cursor.row_factory = None
    return cursor.execute(select, values).fetchall()
