"""The stored checksums of an instance's code. One never changes while its version is in the log."""

from __future__ import annotations

import sqlite3

import msgspec
from msgspec import UNSET

from raftos.errors import Conflict
from raftos.levels import SOURCE_DIGESTS_SINCE
from raftos.state.command import Ok, Result
from raftos.state.domain import Context
from raftos.state.domains.replicated.rows import (
    checksum_size,
    count_bytes,
    delete_rows,
    instance_of,
    row_bytes,
)
from raftos.state.domains.replicated.types import AdoptChecksum, CodeChecksum, StoredChecksum
from raftos.state.limits import shown

_SELECT = (
    "SELECT is_enforced, value, parts, {source} FROM replicated_checksums WHERE name = ? AND version = ?"
)
_DELETE_UNUSED = """
DELETE FROM replicated_checksums WHERE name = :name AND version NOT BETWEEN
    (SELECT min(version) FROM replicated_snapshots WHERE name = :name)
    AND (SELECT version FROM replicated_instances WHERE name = :name)
RETURNING {size}
"""


def read(db: sqlite3.Connection, name: str, version: int, level: int) -> StoredChecksum | None:
    """Return the stored checksum of one version of an instance, or None."""
    query = _SELECT.format(source="source" if level >= SOURCE_DIGESTS_SINCE else "NULL")
    row = db.execute(query, (name, version)).fetchone()
    if row is None:
        return None
    is_enforced, value, parts, source = row
    digests = msgspec.msgpack.decode(source) if source else UNSET
    return StoredChecksum(
        version, bool(is_enforced), CodeChecksum(value, msgspec.msgpack.decode(parts), digests)
    )


def store(db: sqlite3.Connection, name: str, stored: StoredChecksum, context: Context) -> None:
    """Store the checksum of a version, and count its size."""
    parts = msgspec.msgpack.encode(stored.checksum.parts)
    db.execute(
        "INSERT INTO replicated_checksums (name, version, is_enforced, value, parts) VALUES (?, ?, ?, ?, ?)",
        (name, stored.version, stored.is_enforced, stored.checksum.value, parts),
    )
    count_bytes(db, name, row_bytes(name) + len(parts), context)
    if stored.checksum.source is not UNSET:
        source = msgspec.msgpack.encode(stored.checksum.source)
        statement = "UPDATE replicated_checksums SET source = ? WHERE name = ? AND version = ?"
        db.execute(statement, (source, name, stored.version))
        count_bytes(db, name, len(source), context)


def delete_unused(db: sqlite3.Connection, name: str, context: Context) -> None:
    """Delete the checksums of the versions that a trim or a rewind has removed."""
    delete_rows(db, name, context, _DELETE_UNUSED.format(size=checksum_size(context.level)))


def apply_adopt(db: sqlite3.Connection, command: AdoptChecksum, context: Context) -> Result:
    """Give an instance's current version a checksum that is not enforced, unless it has one."""
    instance = instance_of(db, command.name, context.counts)
    if (instance.epoch, instance.version) != (command.epoch, command.version):
        raise Conflict(f"{shown(command.name)} was upgraded, rewound or restored meanwhile")
    stored = read(db, command.name, command.version, context.level)
    if stored is None:
        stored = StoredChecksum(command.version, is_enforced=False, checksum=command.checksum)
        store(db, command.name, stored, context)
    return Ok(stored)
