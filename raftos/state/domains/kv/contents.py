"""Stores large values outside the tree of keys.

`kv` has no rowid, so its rows also sit in inner pages, and SQLite loads a whole row that overflows its page
in order to compare its key. From `LARGE_VALUES_SINCE`, a large value is therefore empty in `kv`, and has a
row in `kv_values`. Older values move in bounded steps, whose position is the row of `kv_unmoved`.
"""

from __future__ import annotations

import sqlite3

from raftos.levels import LARGE_VALUES_SINCE
from raftos.state.command import MAX_ROWS, Command, Ok, Result
from raftos.state.domain import Context
from raftos.state.domains.kv.types import MovedValues, MoveValues
from raftos.state.tally import enabled_level

MAX_INLINE_BYTES = 800
"""With a key of ordinary length, this fits the 1,002 bytes that a row may take in a page."""
STEP_BYTES = 4 << 20
STEP_KEYS = 10_000

REWRITE = "UPDATE kv_values SET value = ?2 WHERE key = ?1"
_SIZE = "SELECT rowid, length(value) FROM kv_values WHERE key = ?"


def are_separate(db: sqlite3.Connection) -> bool:
    """Whether the enabled feature level stores large values in their own table."""
    return enabled_level(db) >= LARGE_VALUES_SINCE


def read(db: sqlite3.Connection, key: str) -> bytes:
    """Return the value of a key that is empty in `kv`. Call it in the transaction that read that row."""
    row = are_separate(db) and db.execute("SELECT value FROM kv_values WHERE key = ?", (key,)).fetchone()
    return row[0] if row else b""


def replace(context: Context, key: str, value: bytes | None) -> int:
    """Store or delete a key's large value, and return the size of its previous one."""
    if context.level < LARGE_VALUES_SINCE:
        return 0
    rowid, size_bytes = context.run(_SIZE, (key,)).fetchone() or (None, 0)
    if value and rowid:
        context.run("UPDATE kv_values SET value = ? WHERE rowid = ?", (value, rowid))
    elif value:
        context.run("INSERT INTO kv_values (key, value) VALUES (?, ?)", (key, value))
    elif rowid:
        context.run("DELETE FROM kv_values WHERE rowid = ?", (rowid,))
    return int(size_bytes)


def due(db: sqlite3.Connection) -> list[Command]:
    """Return the command that moves more large values out of `kv`, if any are left to examine."""
    return [MoveValues()] if are_separate(db) and db.execute("SELECT 1 FROM kv_unmoved").fetchone() else []


def apply_move(db: sqlite3.Connection, _command: MoveValues, context: Context) -> Result:
    """Move the next batch of large values from `kv` to `kv_values`.

    Each value frees its pages before it takes new ones, so the file hardly grows.
    """
    rows = db.execute(
        "SELECT key, length(value) FROM kv WHERE key >= (SELECT first FROM kv_unmoved) ORDER BY key LIMIT ?",
        (STEP_KEYS,),
    ).fetchall()
    moved = moved_bytes = 0
    db.execute("DELETE FROM kv_unmoved")
    for seen, (key, size_bytes) in enumerate(rows, 1):
        if seen == STEP_KEYS or moved_bytes >= STEP_BYTES or 2 * (moved + 1) >= MAX_ROWS:
            db.execute("INSERT INTO kv_unmoved (first) VALUES (?)", (key,))
            break
        if size_bytes > MAX_INLINE_BYTES:
            [(value,)] = db.execute("SELECT value FROM kv WHERE key = ?", (key,))
            db.execute("UPDATE kv SET value = x'' WHERE key = ?", (key,))
            replace(context, key, value)
            moved = moved + 1
            moved_bytes = moved_bytes + size_bytes
    return Ok(MovedValues())
