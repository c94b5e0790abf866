"""The kv queries (get, list); also finds the keys whose TTL has passed."""

from __future__ import annotations

import sqlite3
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any

import msgspec

from raftos.errors import InvalidInput, NotFound
from raftos.state.clock import wall_of
from raftos.state.command import Command
from raftos.state.compat.messages import reworded
from raftos.state.domains.kv import contents
from raftos.state.domains.kv.apply import NO_LOCK, after, missing
from raftos.state.domains.kv.types import (
    LOCKED,
    MAX_EXPIRING,
    MAX_EXPIRING_PER_ROUND,
    MAX_PAGE_BYTES,
    Expire,
    Get,
    Item,
    List,
    Page,
    Seen,
)

_EXPIRES = f"iif(expires_ms IS NULL, NULL, {wall_of('expires_ms')})"
# Only constants are interpolated into this SQL, so injection is impossible.
_GET = f"SELECT key, version, revision, value, {_EXPIRES} FROM kv WHERE key = ?"  # noqa: S608
_IS_CURRENT = "SELECT 1 FROM kv WHERE key = ? AND revision = ?"
_REVISION = "SELECT revision FROM machine"
_EXPIRED = "SELECT key, revision FROM kv WHERE expires_ms <= ? ORDER BY expires_ms, key LIMIT ?"


@cache
def _page_statement(value: str, comparison: str, condition: str) -> str:
    """Return the SELECT for a page of keys, with its value column, lower bound's operator and filter."""
    return f"""
        SELECT key, version, revision, {value}, {_EXPIRES} FROM kv
        WHERE key {comparison} ? AND key < ? AND {condition} ORDER BY key LIMIT ?
    """  # noqa: S608 - constants only


def _cursor_of(key: str) -> str:
    return urlsafe_b64encode(key.encode()).decode()


def _key_of(cursor: str, prefix: str) -> str:
    """Decode a cursor into the last key of the previous page. Raises InvalidInput."""
    try:
        key = urlsafe_b64decode(cursor.encode("ascii")).decode()
    except ValueError as error:
        raise InvalidInput(
            reworded("cursor", "the cursor is malformed; pass the cursor of the previous page unchanged")
        ) from error
    if _cursor_of(key) != cursor or not key.startswith(prefix):
        raise InvalidInput("the cursor belongs to another listing; start without one")
    return key


@contextmanager
def _read_transaction(db: sqlite3.Connection) -> Iterator[None]:
    """Let several statements see the same state."""
    if is_own := not db.in_transaction:
        db.execute("BEGIN")
    try:
        yield
    finally:
        if is_own and db.in_transaction:
            db.execute("ROLLBACK")


def _row_of(db: sqlite3.Connection, key: str) -> Any:
    """Return a key's row, with its value even if that is stored separately; None if there is none."""
    if (row := db.execute(_GET, (key,)).fetchone()) is None or row[3]:
        return row
    if db.in_transaction:
        return *row[:3], contents.read(db, key), row[4]
    with _read_transaction(db):
        return _row_of(db, key)


def get(db: sqlite3.Connection, query: Get) -> Item:
    row = _row_of(db, query.key)
    if row is None:
        raise NotFound(missing(query.key).message)
    return Item(*row)


def list_keys(db: sqlite3.Connection, query: List, prefixes: Sequence[str] = ()) -> Page:
    """Return a page of keys, limited to `prefixes` if any are given.

    `prefixes` must be sorted and disjoint.
    """
    if not db.in_transaction:
        with _read_transaction(db):
            return list_keys(db, query, prefixes)
    value = "NULL" if query.keys_only else "value"
    last = "" if query.cursor is None else _key_of(query.cursor, query.prefix)
    spans_locks = LOCKED.startswith(query.prefix) and query.prefix != LOCKED
    condition = NO_LOCK if spans_locks else "TRUE"
    if query.by_folder:
        return _list_folder(db, query, prefixes or [query.prefix], last, condition)
    items: list[Item] = []
    size_bytes = 0
    [(at_revision,)] = db.execute(_REVISION)
    for prefix in prefixes or [query.prefix]:
        first, comparison = (last, ">") if last >= prefix else (prefix, ">=")
        rows = db.execute(
            _page_statement(value, comparison, condition), (first, after(prefix), query.limit + 1)
        )
        for key, version, revision, content, expires_ms in rows:
            if len(items) == query.limit or size_bytes >= MAX_PAGE_BYTES:
                return Page(items, _cursor_of(items[-1].key), at_revision)
            shown = msgspec.UNSET if content is None else content or contents.read(db, key)
            items.append(Item(key, version, revision, shown, expires_ms))
            size_bytes += len(shown or b"")
    return Page(items, None, at_revision)


def _list_folder(
    db: sqlite3.Connection, query: List, prefixes: Sequence[str], last: str, condition: str
) -> Page:
    """Return a page of the keys and folders directly below the query's prefix.

    Each key or folder after `last` takes one seek, however many keys the folders have.
    """
    items: list[Item] = []
    folders: list[str] = []
    [(at_revision,)] = db.execute(_REVISION)
    for prefix in prefixes:
        while True:
            is_folder = "/" in last[len(query.prefix) :]
            first, comparison = (f"{last[:-1]}0", ">=") if is_folder else (last, ">")
            first, comparison = (first, comparison) if first >= prefix else (prefix, ">=")
            statement = _page_statement("NULL", comparison, condition)
            rows = db.execute(statement, (first, after(prefix), 1)).fetchall()
            if not rows:
                break
            if len(items) + len(folders) == query.limit:
                return Page(items, _cursor_of(last), at_revision, folders)
            [(key, version, revision, _, expires_ms)] = rows
            if slash := key.find("/", len(query.prefix)) + 1:
                last = key[:slash]
                folders.append(last)
            else:
                last = key
                items.append(Item(key, version, revision, expires_ms=expires_ms))
    return Page(items, None, at_revision, folders)


def value_of(db: sqlite3.Connection, written: Mapping[str, Any], revision: int) -> bytes | None:
    """Return the value that a key was given at `revision`, or None if it has changed since."""
    key = written["key"]
    row = db.execute(_IS_CURRENT, (key, revision)).fetchone() and _row_of(db, key)
    return row[3] if row and row[2] == revision else None


def holder_of(db: sqlite3.Connection, taken: Mapping[str, Any], revision: int) -> bytes | None:
    """Return the holder of the lock that was acquired at `revision`, or None if it is no longer held."""
    return value_of(db, {"key": LOCKED + taken["name"]}, revision)


def due(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    """Return the commands that delete the keys whose TTL has passed, and move large values."""
    keys = [Seen(*row) for row in db.execute(_EXPIRED, (now_ms, MAX_EXPIRING_PER_ROUND))]
    expiries = (Expire(tuple(keys[at : at + MAX_EXPIRING])) for at in range(0, len(keys), MAX_EXPIRING))
    return [*expiries, *contents.due(db)]
