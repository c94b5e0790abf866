"""Reads of instances, records and snapshots."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import Any

from raftos.errors import Conflict
from raftos.state.command import MAX_ROWS
from raftos.state.domains.replicated.rows import INSTANCES, instance_of
from raftos.state.domains.replicated.types import (
    MAX_DATA_BYTES,
    ListInstances,
    LogRecord,
    LogRecords,
    ReadRecords,
    ReadSnapshotPart,
    ReplicatedInstance,
    ReplicatedInstances,
    SnapshotPart,
)
from raftos.state.limits import shown
from raftos.state.tally import EVENTS_RESUMED

_INSTANCE_PAGE = f"""{INSTANCES}
WHERE i.name >= :prefix AND i.name < :prefix || x'ff' AND i.name > :after ORDER BY i.name LIMIT :limit
"""
_RECORDS = """
SELECT number, time_ms, version, layout, data FROM replicated_records
WHERE name = ? AND number > ? ORDER BY number LIMIT ?
"""
_SNAPSHOT_PART = """
SELECT number, version, layout, parts, data FROM replicated_parts JOIN (
    SELECT * FROM replicated_snapshots WHERE name = ? AND number <= ? ORDER BY number DESC LIMIT 1
) USING (name, number, digest) WHERE part = ?
"""


def read_records(db: sqlite3.Connection, query: ReadRecords) -> LogRecords:
    records = []
    size_bytes = 0
    with _one_state(db):
        instance = instance_of(db, query.name, _resumed_revision(db))
        with closing(db.execute(_RECORDS, (query.name, max(query.after, instance.first), MAX_ROWS))) as rows:
            for row in rows:
                records.append(LogRecord(*row))
                size_bytes += len(records[-1].data)
                if size_bytes >= MAX_DATA_BYTES:
                    break
    return LogRecords(instance, records)


def read_snapshot_part(db: sqlite3.Connection, query: ReadSnapshotPart) -> SnapshotPart:
    with _one_state(db):
        instance = instance_of(db, query.name, _resumed_revision(db))
        row = db.execute(_SNAPSHOT_PART, (query.name, query.at_most, query.part)).fetchone()
    if row is None:
        raise Conflict(f"{shown(query.name)} no longer has that snapshot")
    return SnapshotPart(instance.epoch, *row)


def list_instances(
    db: sqlite3.Connection, query: ListInstances, prefixes: Sequence[str] | None = None
) -> ReplicatedInstances:
    """List a page. `prefixes`, sorted and disjoint, replace that of the query."""
    items: list[ReplicatedInstance] = []
    shared = {"after": query.after, "resumed": _resumed_revision(db)}
    for prefix in [query.prefix] if prefixes is None else prefixes:
        rows = db.execute(_INSTANCE_PAGE, {**shared, "prefix": prefix, "limit": query.limit + 1 - len(items)})
        items += [ReplicatedInstance(*row) for row in rows]
    return ReplicatedInstances(items[: query.limit], len(items) > query.limit)


def data_of(db: sqlite3.Connection, event: Mapping[str, Any], revision: int) -> bytes | None:
    """The data of an event's record, unless that was trimmed or its number may have been reused."""
    row = db.execute(
        "SELECT data FROM replicated_records JOIN replicated_instances USING (name) "
        "WHERE name = ? AND number = ? AND epoch < ?",
        (event["name"], event["number"], revision),
    ).fetchone()
    return row[0] if row else None


def _resumed_revision(db: sqlite3.Connection) -> int:
    row = db.execute("SELECT value FROM tallies WHERE name = ?", (EVENTS_RESUMED,)).fetchone()
    return row[0] if row else 0


@contextmanager
def _one_state(db: sqlite3.Connection) -> Iterator[None]:
    """Let several statements read the same state, also on the reader thread."""
    if db.in_transaction:
        yield
        return
    db.execute("BEGIN")
    try:
        yield
    finally:
        db.rollback()
