"""The kv queries (get, list); also finds the keys whose TTL has passed."""

from __future__ import annotations

import sqlite3
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from raftos.errors import InvalidInput, NotFound
from raftos.state.clock import wall_of
from raftos.state.command import Command
from raftos.state.compat.messages import reworded
from raftos.state.domains.kv.apply import NO_LOCK, after, missing
from raftos.state.domains.kv.types import (
    LOCKED,
    MAX_EXPIRING,
    MAX_EXPIRING_AT_ONCE,
    MAX_PAGE_BYTES,
    Expire,
    Get,
    Item,
    List,
    Page,
    Seen,
)

_EXPIRES = wall_of("expires_ms")
# Only constants are interpolated into this SQL, so injection is impossible.
_GET = f"SELECT key, version, revision, value, {_EXPIRES} FROM kv WHERE key = ?"  # noqa: S608
_VALUE = "SELECT value FROM kv WHERE key = ? AND revision = ?"
# The first row of this query's result holds the state machine's revision; reading it in the same statement
# keeps it consistent with the listed keys.
_PAGE = f"""
    SELECT '', 0, revision, NULL, NULL FROM machine UNION ALL SELECT * FROM (
        SELECT key, version, revision, {{}}, {_EXPIRES} FROM kv WHERE key {{}} ? AND key < ? AND {{}}
        ORDER BY key LIMIT ?
    )
"""  # noqa: S608 - constants only
_EXPIRED = "SELECT key, revision FROM kv WHERE expires_ms <= ? ORDER BY expires_ms, key LIMIT ?"


def _cursor_of(key: str) -> str:
    return urlsafe_b64encode(key.encode()).decode()


def _key_of(cursor: str, prefix: str) -> str:
    try:
        key = urlsafe_b64decode(cursor.encode("ascii")).decode()
    except ValueError as error:
        raise InvalidInput(
            reworded("cursor", "the cursor is malformed; pass the cursor of the previous page unchanged")
        ) from error
    if _cursor_of(key) != cursor or not key.startswith(prefix):
        raise InvalidInput("the cursor belongs to another listing; start without one")
    return key


def get(db: sqlite3.Connection, query: Get) -> Item:
    row = db.execute(_GET, (query.key,)).fetchone()
    if row is None:
        raise NotFound(missing(query.key).message)
    return Item(*row)


def list_keys(db: sqlite3.Connection, query: List, prefixes: Sequence[str] = ()) -> Page:
    """Return a page of keys, limited to `prefixes` if any are given.

    `prefixes` must be sorted and disjoint. With several, the caller must hold a read transaction.
    """
    value = "NULL" if query.keys_only else "value"
    last = "" if query.cursor is None else _key_of(query.cursor, query.prefix)
    condition = "TRUE" if query.prefix.startswith(LOCKED) else NO_LOCK
    items: list[Item] = []
    size_bytes = at_revision = 0
    for prefix in prefixes or [query.prefix]:
        first, comparison = (last, ">") if last >= prefix else (prefix, ">=")
        rows = db.execute(_PAGE.format(value, comparison, condition), (first, after(prefix), query.limit + 1))
        _, _, at_revision, _, _ = next(rows)
        for key, version, revision, content, expires_ms in rows:
            if len(items) == query.limit or size_bytes >= MAX_PAGE_BYTES:
                return Page(items, _cursor_of(items[-1].key), at_revision)
            shown = msgspec.UNSET if content is None else content
            items.append(Item(key, version, revision, shown, expires_ms))
            size_bytes += len(content or b"")
    return Page(items, None, at_revision)


def value_of(db: sqlite3.Connection, written: Mapping[str, Any], revision: int) -> bytes | None:
    """Return the value that a key was given at `revision`, or None if it has changed since."""
    found: tuple[bytes] | None = db.execute(_VALUE, (written["key"], revision)).fetchone()
    return found and found[0]


def holder_of(db: sqlite3.Connection, taken: Mapping[str, Any], revision: int) -> bytes | None:
    """Return the holder of the lock that was acquired at `revision`, or None if it is no longer held."""
    return value_of(db, {"key": LOCKED + taken["name"]}, revision)


def due(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    """Return the commands that delete the keys whose TTL has passed."""
    keys = [Seen(*row) for row in db.execute(_EXPIRED, (now_ms, MAX_EXPIRING_AT_ONCE))]
    return [Expire(tuple(keys[at : at + MAX_EXPIRING])) for at in range(0, len(keys), MAX_EXPIRING)]
