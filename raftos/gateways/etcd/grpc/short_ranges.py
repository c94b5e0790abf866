"""Reads single keys and short ranges directly into encoded responses.

The encoded pairs of ranges are cached, so that a repeated range reads only the index of keys. A row's pair
never changes, and its id is never used again, so writes invalidate nothing.
"""

from __future__ import annotations

import sqlite3
from typing import NamedTuple

from raftos.gateways.etcd.grpc.messages import MESSAGES
from raftos.rpc.base import Identity
from raftos.state.domains import etcd
from raftos.state.domains.etcd import current
from raftos.state.domains.etcd.rows import Layout
from raftos.state.machine import Machine
from raftos.state.short_reader import MAX_ROWS

MAX_RANGE_BYTES = 128 * 1024
"""A connection can have `MAX_RUNNING` such responses unsent. A larger one needs a large slot."""
MAX_CACHE_BYTES = 16 * 1024 * 1024
"""About 30,000 pairs with values of 256 bytes. A full cache is emptied."""
ENTRY_BYTES = 200
"""What Python needs for an entry of the cache, besides its content."""

_KeyValue = MESSAGES["KeyValue"]


class EncodedRange(NamedTuple):
    revision: int
    pairs: list[bytes]
    """All pairs of the range, regardless of the query's limit."""


class _Cache:
    def __init__(self) -> None:
        self.pairs: dict[current.RowId, bytes] = {}
        self.size_bytes = 0


class ShortRanges:
    def __init__(self, machine: Machine) -> None:
        self._cache = _Cache()
        machine.on_replaced(self._clear)

    def _clear(self) -> None:
        # A new object, because the reader thread may still add pairs of the previous state to the old one.
        self._cache = _Cache()

    def read(self, db: sqlite3.Connection, _who: Identity, query: etcd.Range) -> EncodedRange | None:
        """Read the current pairs of a range within a transaction. Return None if they are many or large."""
        cache = self._cache
        revision, layout = current.position(db)
        if not query.range_end:
            rows = _small_key_rows(db, layout, query.key)
            return None if rows is None else EncodedRange(revision, list(map(_encode, rows)))
        ids = current.row_ids(db, layout, query, MAX_ROWS + 1)
        if len(ids) > MAX_ROWS:
            return None
        pairs = []
        size_bytes = 0
        for row_id in ids:
            pair = cache.pairs.get(row_id)
            if pair is None:
                pair = cache.pairs[row_id] = _encode(current.row_by_id(db, layout, row_id))
                cache.size_bytes += ENTRY_BYTES + len(pair)
            pairs.append(pair)
            size_bytes += len(pair)
            if size_bytes > MAX_RANGE_BYTES:
                break
        if cache.size_bytes > MAX_CACHE_BYTES:
            self._clear()
        return EncodedRange(revision, pairs) if size_bytes <= MAX_RANGE_BYTES else None


def _small_key_rows(db: sqlite3.Connection, layout: Layout, key: bytes) -> list[current.Row] | None:
    """Return a key's current row, if any. Return None for a large value, without loading it."""
    length_limit = db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, MAX_RANGE_BYTES)
    try:
        return current.key_rows(db, layout, key)
    except sqlite3.DataError:  # SQLITE_TOOBIG
        return None
    finally:
        db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, length_limit)


def _encode(row: current.Row) -> bytes:
    key, created, mod, version, value, lease = row
    pair = _KeyValue(
        key=key, create_revision=created, mod_revision=mod, version=version, value=value, lease=lease
    )
    data: bytes = pair.SerializeToString()
    return data
