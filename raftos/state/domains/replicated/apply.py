"""The commands on instances. Records are trimmed only behind a complete snapshot."""

from __future__ import annotations

import sqlite3

from raftos.errors import Conflict, LimitReached
from raftos.state.command import MAX_ROWS, Ok, Result
from raftos.state.domain import Context
from raftos.state.domains.replicated.rows import instance_of, missing
from raftos.state.domains.replicated.types import (
    COUNT,
    AppendedRecord,
    AppendRecord,
    CreateInstance,
    InstanceReset,
    RecordAppended,
    RemoveInstance,
    ReplicatedInstance,
    RewindInstance,
    StoreSnapshotPart,
    TrimInstance,
    UpgradeInstance,
)
from raftos.state.limits import shown
from raftos.state.tally import EVENTS_RESUMED, ROW_BYTES, STATE_BYTES

DELETED_BYTES_PER_ROW = 4096
"""Deleting this much takes about as long as writing a row."""

_RECORD = "SELECT version, layout, total_bytes FROM replicated_records WHERE name = ? AND number = ?"
_SNAPSHOT = "SELECT version, layout, total_bytes FROM replicated_snapshots WHERE name = ? AND number = ?"
_DELETE_UNUSED_PARTS = """
DELETE FROM replicated_parts WHERE name = :name AND (number, digest) NOT IN (
    SELECT number, digest FROM replicated_snapshots WHERE name = :name
    UNION ALL SELECT number, digest FROM replicated_uploads WHERE name = :name
) RETURNING length(data)
"""
_UPDATE_BOUNDS = """
UPDATE replicated_instances SET (first, snapshot) = (
    SELECT min(number), max(number) FROM replicated_snapshots WHERE name = :name
) WHERE name = :name
"""
# A trim is pending from the time of the oldest row that is, or makes something else, obsolete.
_UPDATE_TRIM_TIME = """
UPDATE replicated_instances SET trim_ms = (SELECT min(time_ms) FROM (
    SELECT time_ms FROM replicated_snapshots WHERE name = :name AND number > first
    UNION ALL SELECT time_ms FROM replicated_records WHERE name = :name AND number = first
    UNION ALL SELECT time_ms FROM replicated_uploads WHERE name = :name
)) WHERE name = :name
"""


def row_bytes(name: str) -> int:
    """What a record or a part counts beside its data."""
    return ROW_BYTES + len(name.encode())


def apply_create(db: sqlite3.Connection, command: CreateInstance, context: Context) -> Result:
    name = command.name
    if db.execute("SELECT 1 FROM replicated_instances WHERE name = ?", (name,)).fetchone():
        return Ok(_instance(db, name, context))
    if context.counts[COUNT] >= context.most[COUNT]:
        raise LimitReached(f"the quota {COUNT} is reached; delete an instance, or raise it")
    db.execute(
        "INSERT INTO replicated_instances VALUES (?, ?, ?, ?, 0, 0, 0, 0, 0, NULL)",
        (name, context.revision, command.version, command.layout),
    )
    db.execute(
        "INSERT INTO replicated_snapshots VALUES (?, 0, '', ?, 1, ?, ?, ?, 0)",
        (name, context.time_ms, command.state_bytes, command.version, command.layout),
    )
    db.execute("INSERT INTO replicated_parts VALUES (?, 0, '', 0, ?)", (name, command.data))
    _count_bytes(db, name, row_bytes(name) + len(command.data), context)
    context.counts[COUNT] += 1
    context.emit(InstanceReset(name))
    return Ok(_instance(db, name, context))


def apply_append(db: sqlite3.Connection, command: AppendRecord, context: Context) -> Result:
    name = command.name
    row = db.execute(
        "SELECT version, layout, last, total_bytes FROM replicated_instances WHERE name = ?", (name,)
    ).fetchone()
    if row is None:
        raise missing(name)
    version, layout, last, total_bytes = row
    if (version, layout) != (command.version, command.layout):
        raise Conflict(
            f"{shown(name)} has version {version}, and this record is for another class or version"
        )
    if isinstance(command, UpgradeInstance):
        version += 1
        layout = command.next_layout
    number = last + 1
    size_bytes = row_bytes(name) + len(command.data)
    total_bytes += size_bytes
    db.execute(
        "INSERT INTO replicated_records VALUES (?, ?, ?, ?, ?, ?, ?)",
        (name, number, context.time_ms, version, layout, total_bytes, command.data),
    )
    _set_last(db, name, number, version, layout, total_bytes)
    _count_bytes(db, name, size_bytes, context)
    instance = _instance(db, name, context)
    context.emit(RecordAppended(name, instance.epoch, number, context.time_ms, version, layout), command.data)
    return Ok(AppendedRecord(instance, context.time_ms))


def apply_store_snapshot(db: sqlite3.Connection, command: StoreSnapshotPart, context: Context) -> Result:
    name = command.name
    instance = _instance(db, name, context)
    if command.epoch != instance.epoch or command.number > instance.last:
        raise Conflict(f"{shown(name)} was rewound or restored after this snapshot")
    key = (name, command.number, command.digest)
    [(stored_parts,)] = db.execute(
        "SELECT count(*) FROM replicated_parts WHERE name = ? AND number = ? AND digest = ?", key
    )
    if command.number <= instance.snapshot or command.part < stored_parts:
        return Ok(instance)  # Another writer was faster.
    if command.part > stored_parts:
        raise Conflict(f"the earlier parts of this snapshot of {shown(name)} have expired")
    db.execute("INSERT INTO replicated_parts VALUES (?, ?, ?, ?, ?)", (*key, command.part, command.data))
    _count_bytes(db, name, row_bytes(name) + len(command.data), context)
    if command.part + 1 < command.parts:
        db.execute("REPLACE INTO replicated_uploads VALUES (?, ?, ?, ?)", (*key, context.time_ms))
    else:
        db.execute("DELETE FROM replicated_uploads WHERE name = ? AND number = ? AND digest = ?", key)
        record = db.execute(_RECORD, (name, command.number)).fetchone()
        db.execute(
            "INSERT INTO replicated_snapshots VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (*key, context.time_ms, command.parts, command.state_bytes, *record),
        )
    return Ok(_with_new_bounds(db, name, context))


def apply_trim(db: sqlite3.Connection, command: TrimInstance, context: Context) -> Result:
    name = command.name
    instance = _instance(db, name, context)
    context.expect_rows(instance.stored_bytes // DELETED_BYTES_PER_ROW)
    [(base,)] = db.execute(
        "SELECT coalesce(max(number), ?) FROM replicated_snapshots WHERE name = ? AND time_ms <= ?",
        (instance.first, name, command.before_ms),
    )
    db.execute("DELETE FROM replicated_snapshots WHERE name = ? AND number < ?", (name, base))
    db.execute("DELETE FROM replicated_uploads WHERE name = ? AND time_ms <= ?", (name, command.before_ms))
    _delete_unused_parts(db, name, context)
    [(oldest,)] = db.execute("SELECT min(number) FROM replicated_records WHERE name = ?", (name,))
    if oldest is not None:
        _delete_records(db, name, oldest, min(base, oldest + MAX_ROWS - 1), context)
    return Ok(_with_new_bounds(db, name, context))


def apply_rewind(db: sqlite3.Connection, command: RewindInstance, context: Context) -> Result:
    name = command.name
    instance = _instance(db, name, context)
    if (command.epoch, command.last) != (instance.epoch, instance.last):
        raise Conflict(f"{shown(name)} has changed meanwhile; stop its writers, and try again")
    if command.number < instance.first:
        raise Conflict(f"{shown(name)} cannot be rewound further than to record {instance.first}")
    context.expect_rows(instance.stored_bytes // ROW_BYTES)
    key = (name, command.number)
    db.execute("DELETE FROM replicated_snapshots WHERE name = ? AND number > ?", key)
    db.execute("DELETE FROM replicated_uploads WHERE name = ?", (name,))
    _delete_unused_parts(db, name, context)
    _delete_records(db, name, command.number + 1, instance.last, context)
    _set_last(db, *key, *(db.execute(_RECORD, key).fetchone() or db.execute(_SNAPSHOT, key).fetchone()))
    db.execute("UPDATE replicated_instances SET epoch = ? WHERE name = ?", (context.revision, name))
    context.emit(InstanceReset(name))
    return Ok(_with_new_bounds(db, name, context))


def apply_remove(db: sqlite3.Connection, command: RemoveInstance, context: Context) -> Result:
    instance = _instance(db, command.name, context)
    context.expect_rows(instance.stored_bytes // ROW_BYTES)
    for table in ("instances", "records", "snapshots", "uploads", "parts"):
        db.execute(f"DELETE FROM replicated_{table} WHERE name = ?", (command.name,))  # noqa: S608
    context.counts[COUNT] -= 1
    context.counts[STATE_BYTES] -= instance.stored_bytes
    context.emit(InstanceReset(command.name))
    return Ok(instance)


def _instance(db: sqlite3.Connection, name: str, context: Context) -> ReplicatedInstance:
    return instance_of(db, name, context.counts[EVENTS_RESUMED])


def _with_new_bounds(db: sqlite3.Connection, name: str, context: Context) -> ReplicatedInstance:
    """Update what an instance's row says of its snapshots, and return the instance."""
    db.execute(_UPDATE_BOUNDS, {"name": name})
    db.execute(_UPDATE_TRIM_TIME, {"name": name})
    return _instance(db, name, context)


def _set_last(db: sqlite3.Connection, name: str, last: int, version: int, layout: str, total: int) -> None:
    db.execute(
        "UPDATE replicated_instances SET last = ?, version = ?, layout = ?, total_bytes = ? WHERE name = ?",
        (last, version, layout, total, name),
    )


def _delete_records(db: sqlite3.Connection, name: str, first: int, last: int, context: Context) -> None:
    sizes = db.execute(
        "DELETE FROM replicated_records WHERE name = ? AND number BETWEEN ? AND ? RETURNING length(data)",
        (name, first, last),
    ).fetchall()
    _count_bytes(db, name, -sum(row_bytes(name) + size for (size,) in sizes), context)


def _delete_unused_parts(db: sqlite3.Connection, name: str, context: Context) -> None:
    sizes = db.execute(_DELETE_UNUSED_PARTS, {"name": name}).fetchall()
    _count_bytes(db, name, -sum(row_bytes(name) + size for (size,) in sizes), context)


def _count_bytes(db: sqlite3.Connection, name: str, added_bytes: int, context: Context) -> None:
    db.execute(
        "UPDATE replicated_instances SET stored_bytes = stored_bytes + ? WHERE name = ?", (added_bytes, name)
    )
    context.counts[STATE_BYTES] += added_bytes
