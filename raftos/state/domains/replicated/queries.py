"""Reads of instances, records and snapshots."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from itertools import starmap
from typing import Any

import msgspec

from raftos.errors import Conflict
from raftos.levels import CHECKSUMS_SINCE, SOURCE_DIGESTS_SINCE
from raftos.state.clock import wall_of
from raftos.state.command import MAX_ROWS
from raftos.state.domains.replicated import checksums
from raftos.state.domains.replicated.rows import instance_of, select_instances
from raftos.state.domains.replicated.types import (
    MAX_CHECKSUM_BYTES,
    MAX_DATA_BYTES,
    ListInstances,
    ListSnapshots,
    LogRecord,
    LogRecords,
    ReadRecords,
    ReadSnapshotPart,
    ReplicatedInstance,
    ReplicatedInstances,
    SnapshotPart,
    StoredSnapshot,
    StoredSnapshots,
)
from raftos.state.limits import shown
from raftos.state.tally import CLOCK_AHEAD, CLUSTER_LEVEL, EVENTS_RESUMED

_INSTANCE_PAGE = """
WHERE i.name >= :prefix AND i.name < :prefix || x'ff' AND i.name > :after ORDER BY i.name LIMIT :limit
"""
_RECORDS = """
SELECT number, time_ms, version, layout, data FROM replicated_records
WHERE name = ? AND number > ? ORDER BY number LIMIT ?
"""
_VERSION = """
SELECT version FROM replicated_records WHERE name = :name AND number = :number
UNION ALL SELECT version FROM replicated_snapshots WHERE name = :name AND number = :number LIMIT 1
"""
_SNAPSHOTS = f"""
SELECT number, version, {wall_of("time_ms")} FROM replicated_snapshots WHERE name = ? ORDER BY number LIMIT ?
"""  # noqa: S608
_SNAPSHOT_PART = """
SELECT number, version, layout, parts, data FROM replicated_parts JOIN (
    SELECT * FROM replicated_snapshots WHERE name = ? AND number <= ? ORDER BY number DESC LIMIT 1
) USING (name, number, digest) WHERE part = ?
"""


def read_records(db: sqlite3.Connection, query: ReadRecords) -> LogRecords:
    """Return an instance with a page of its records, and the checksums of the versions that they begin."""
    records = []
    new_checksums = []
    size_bytes = 0
    with _read_transaction(db):
        tallies = _read_tallies(db)
        instance = instance_of(db, query.name, tallies)
        after = max(query.after, instance.first)
        if after >= instance.last:
            return LogRecords(instance, [])
        (version,) = db.execute(_VERSION, {"name": query.name, "number": after}).fetchone() or (None,)
        with closing(db.execute(_RECORDS, (query.name, after, MAX_ROWS))) as rows:
            for record in starmap(LogRecord, rows):
                records.append(record)
                size_bytes += len(record.data)
                if record.version != version and tallies[CLUSTER_LEVEL] >= CHECKSUMS_SINCE:
                    version = record.version
                    if checksum := checksums.read(db, query.name, version, tallies[CLUSTER_LEVEL]):
                        new_checksums.append(checksum)
                        size_bytes += 2 * MAX_CHECKSUM_BYTES
                if size_bytes >= MAX_DATA_BYTES:
                    break
    return LogRecords(instance, records, new_checksums)


def read_snapshot_part(db: sqlite3.Connection, query: ReadSnapshotPart) -> SnapshotPart:
    with _read_transaction(db):
        tallies = _read_tallies(db)
        instance = instance_of(db, query.name, tallies)
        row = db.execute(_SNAPSHOT_PART, (query.name, query.at_most, query.part)).fetchone()
        if row is None or query.at_most < instance.first:
            raise Conflict(f"{shown(query.name)} no longer has that snapshot")
        part = SnapshotPart(instance.epoch, *row)
        if tallies[CLUSTER_LEVEL] < CHECKSUMS_SINCE:
            return part
        checksum = checksums.read(db, query.name, part.version, tallies[CLUSTER_LEVEL])
        return msgspec.structs.replace(part, checksum=checksum)


def list_snapshots(db: sqlite3.Connection, query: ListSnapshots) -> StoredSnapshots:
    with _read_transaction(db):
        tallies = _read_tallies(db)
        instance = instance_of(db, query.name, tallies)
        rows = db.execute(_SNAPSHOTS, (query.name, MAX_ROWS))
        return StoredSnapshots(instance, [StoredSnapshot(*row) for row in rows])


def list_instances(
    db: sqlite3.Connection, query: ListInstances, prefixes: Sequence[str] | None = None
) -> ReplicatedInstances:
    """List a page. `prefixes`, sorted and disjoint, replace that of the query."""
    items: list[ReplicatedInstance] = []
    tallies = _read_tallies(db)
    for prefix in [query.prefix] if prefixes is None else prefixes:
        limit = query.limit + 1 - len(items)
        items += select_instances(db, tallies, _INSTANCE_PAGE, prefix=prefix, after=query.after, limit=limit)
    return ReplicatedInstances(
        items=items[: query.limit],
        more=len(items) > query.limit,
        stores_checksums=tallies[CLUSTER_LEVEL] >= CHECKSUMS_SINCE,
        stores_source=tallies[CLUSTER_LEVEL] >= SOURCE_DIGESTS_SINCE,
    )


def data_of(db: sqlite3.Connection, event: Mapping[str, Any], revision: int) -> bytes | None:
    """Return the data of an event's record, unless that was trimmed or its number may have been reused."""
    row = db.execute(
        "SELECT data FROM replicated_records JOIN replicated_instances USING (name) "
        "WHERE name = ? AND number = ? AND epoch < ?",
        (event["name"], event["number"], revision),
    ).fetchone()
    return row[0] if row else None


def _read_tallies(db: sqlite3.Connection) -> dict[str, int]:
    """Read the tallies that an instance's description depends on."""
    names = (EVENTS_RESUMED, CLUSTER_LEVEL, CLOCK_AHEAD)
    rows = db.execute("SELECT name, value FROM tallies WHERE name IN (?, ?, ?)", names)
    return dict.fromkeys(names, 0) | dict(rows)


@contextmanager
def _read_transaction(db: sqlite3.Connection) -> Iterator[None]:
    """Let several statements read the same state, also on the reader thread."""
    if db.in_transaction:
        yield
        return
    db.execute("BEGIN")
    try:
        yield
    finally:
        db.rollback()
