"""The schema, apply functions, queries and invariants of the hash-chained audit log."""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import Iterator

import msgspec

from raftos.levels import ACCESS_SINCE
from raftos.state.clock import cluster_time_of, wall_of
from raftos.state.command import MAX_ROWS, Command, Ok, Result
from raftos.state.domain import Context, Domain
from raftos.state.domains.audit.types import (
    ENTRIES,
    KEPT_MS,
    MAX_ENTRIES,
    Added,
    Entries,
    Entry,
    List,
    Note,
    Trim,
    Trimmed,
)
from raftos.state.tally import Tally

SCHEMA = """
CREATE TABLE IF NOT EXISTS audit (
    number INTEGER PRIMARY KEY,
    at_ms INTEGER NOT NULL,
    who TEXT NOT NULL,
    address TEXT NOT NULL,
    action TEXT NOT NULL,
    subject TEXT NOT NULL,
    result TEXT NOT NULL,
    hash BLOB NOT NULL
) STRICT;
"""
"""The audit log's schema. The newest audit entry is never deleted, because the hash chain continues from
it.
"""

_LAST = "SELECT number, hash FROM audit ORDER BY number DESC LIMIT 1"
_ADD = """
INSERT INTO audit (number, at_ms, who, address, action, subject, result, hash)
VALUES (?, ?, ?, ?, ?, ?, ?, ?)
"""
_TRIM = """
DELETE FROM audit WHERE number IN (
    SELECT number FROM audit WHERE number <= ? AND number < (SELECT max(number) FROM audit)
    ORDER BY number LIMIT ?
)
"""
_PAGE = f"""
SELECT number, {wall_of("at_ms")}, who, address, action, subject, result FROM audit
WHERE number > ? AND at_ms >= ? ORDER BY number LIMIT ?
"""  # noqa: S608 - built from constants
_ALL = "SELECT number, at_ms, who, address, action, subject, result, hash FROM audit ORDER BY number"
_OLD = "SELECT max(number) FROM (SELECT number, at_ms FROM audit ORDER BY number LIMIT ?2) WHERE at_ms <= ?1"
_SPAN = "SELECT (SELECT min(number) FROM audit), (SELECT max(number) FROM audit)"

_encode = msgspec.msgpack.Encoder().encode


def _hash(before: bytes, row: tuple[int | str, ...]) -> bytes:
    """Return the hash that chains an audit entry to the hash of the previous one."""
    return hashlib.sha256(before + _encode(row)).digest()


def apply_note(db: sqlite3.Connection, command: Note, context: Context) -> Result:
    """Append entries to the audit log, and extend its hash chain."""
    number, before = db.execute(_LAST).fetchone() or (0, b"")
    for entry in command.entries:
        number += 1
        row = (number, context.time_ms, *msgspec.structs.astuple(entry))
        before = _hash(before, row)
        db.execute(_ADD, (*row, before))
    context.counts[ENTRIES] += len(command.entries)
    return Ok(Added(number))


def apply_trim(db: sqlite3.Connection, command: Trim, context: Context) -> Result:
    trimmed = db.execute(_TRIM, (command.upto, MAX_ROWS)).rowcount
    context.counts[ENTRIES] -= trimmed
    return Ok(Trimmed(trimmed))


def list_entries(db: sqlite3.Connection, query: List) -> Entries:
    """List entries with wall-clock dates. The rows keep cluster time, which their hashes cover."""
    since_ms = cluster_time_of(db, query.since_ms)
    return Entries([Entry(*row) for row in db.execute(_PAGE, (query.after, since_ms, query.limit))])


def due(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    """Return the command that deletes audit entries beyond the maximum age or count, if there are any."""
    first, last = db.execute(_SPAN).fetchone()
    if first is None or first == last:
        return []
    (old,) = db.execute(_OLD, (now_ms - KEPT_MS, MAX_ROWS)).fetchone()
    upto = min(max(old or 0, last - MAX_ENTRIES), last - 1)
    return [Trim(upto)] if upto >= first else []


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each audit entry that breaks the hash chain."""
    before: bytes | None = None
    expected = 0
    for *row, found in db.execute(_ALL):
        number, *_ = row
        if before is not None and (number != expected or _hash(before, tuple(row)) != found):
            yield f"audit entry {number} breaks the hash chain"
        before = found
        expected = number + 1


DOMAIN = Domain(
    name="audit",
    schema=SCHEMA,
    commands={Note: apply_note, Trim: apply_trim},
    queries={List: list_entries},
    answers={Note: Added, Trim: Trimmed, List: Entries},
    tallies={ENTRIES: Tally(since=ACCESS_SINCE)},
    due=due,
    check=check,
)
