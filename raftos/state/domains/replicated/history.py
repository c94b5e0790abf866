"""The history of an instance: up to two snapshots before its record `first`, and the records up to that one.

Replicas never read it. A rewind that keeps the records moves `first` back into it.

A snapshot enters the history when it is superseded, if the previous one entered at least a day before. So
after a wrong snapshot, an earlier one stays for at least a day, unless a size limit removes it.
"""

from __future__ import annotations

import sqlite3
from typing import NamedTuple

from raftos.errors import Conflict, LimitReached
from raftos.state.domain import Context
from raftos.state.domains.replicated.rows import checksum_size, row_bytes
from raftos.state.domains.replicated.types import HISTORY_BYTES, ReplicatedInstance
from raftos.state.limits import shown
from raftos.state.tally import STATE_BYTES

# Commands depend on these values, so changing one needs a feature level.
MAX_SNAPSHOTS = 2
SPACING_MS = 24 * 3_600_000
RETENTION_MS = 7 * SPACING_MS
MAX_INSTANCE_BYTES = 64 * 2**20
MAX_CLUSTER_BYTES = 512 * 2**20

_OLDER_SNAPSHOTS = """
SELECT number, superseded_ms,
    (SELECT total_bytes FROM replicated_snapshots WHERE name = :name AND number = :first) - total_bytes
    + (SELECT sum(:row_bytes + length(data)) FROM replicated_parts
        JOIN replicated_snapshots USING (name, number, digest)
        WHERE name = :name AND number >= s.number AND number < :first)
FROM replicated_snapshots s WHERE name = :name AND number < :first ORDER BY number
"""
_SIZES = """
SELECT history_bytes, stored_bytes - (i.total_bytes - s.total_bytes) - (
    SELECT sum(:row_bytes + size) FROM (
        SELECT {checksum_size} AS size FROM replicated_checksums WHERE name = :name
        UNION ALL SELECT length(data) FROM replicated_parts WHERE name = :name AND (number, digest) NOT IN (
            SELECT number, digest FROM replicated_snapshots WHERE name = :name AND superseded_ms IS NOT NULL
        )
    )
) FROM replicated_instances i JOIN replicated_snapshots s ON s.name = i.name AND s.number = i.first
WHERE i.name = :name
"""
_LARGEST = "SELECT name FROM replicated_instances ORDER BY history_bytes DESC, name LIMIT 1"
_SET_SUPERSEDED = "UPDATE replicated_snapshots SET superseded_ms = ? WHERE name = ? AND number = ?"
_DELETE = "DELETE FROM replicated_snapshots WHERE name = ? AND number = ?"


class OlderSnapshot(NamedTuple):
    number: int
    superseded_ms: int
    size_bytes: int
    """Of the history from this snapshot on."""


def supersede(db: sqlite3.Connection, instance: ReplicatedInstance, new_first: int, now_ms: int) -> None:
    """Delete the snapshots from `first` to before `new_first`, but move the oldest to the history if due."""
    older = _older_snapshots(db, instance.name, instance.first)
    # A busy instance reaches its limit within a day, and must then have a second snapshot to fall back on.
    if (
        not older
        or now_ms - older[-1].superseded_ms >= SPACING_MS
        or 2 * older[-1].size_bytes >= MAX_INSTANCE_BYTES
    ):
        db.execute(_SET_SUPERSEDED, (now_ms, instance.name, instance.first))
    db.execute(
        "DELETE FROM replicated_snapshots WHERE name = ? AND number < ? AND superseded_ms IS NULL",
        (instance.name, new_first),
    )


def enforce_limits(db: sqlite3.Connection, name: str, first: int, now_ms: int, context: Context) -> None:
    """Delete the snapshots that exceed a limit on number, age or size. Trims then delete their records."""
    older = _older_snapshots(db, name, first)
    if older and _must_make_room(db, name, older[0].number, context):
        db.execute(_DELETE, (name, older[0].number))
    for newer_count, snapshot in enumerate(reversed(older)):
        has_expired = snapshot.superseded_ms <= now_ms - RETENTION_MS
        if has_expired or newer_count >= MAX_SNAPSHOTS or snapshot.size_bytes > MAX_INSTANCE_BYTES:
            db.execute(_DELETE, (name, snapshot.number))


def _must_make_room(db: sqlite3.Connection, name: str, oldest: int, context: Context) -> bool:
    """Whether the cluster is over its limit, and this is its largest history, with no trim in progress."""
    if context.counts[HISTORY_BYTES] <= MAX_CLUSTER_BYTES or db.execute(_LARGEST).fetchone() != (name,):
        return False
    query = "SELECT 1 FROM replicated_records WHERE name = ? AND number = ?"
    return db.execute(query, (name, oldest)).fetchone() is None


def over_limits(db: sqlite3.Connection, now_ms: int, limit: int) -> list[str]:
    """List instances that need a trim because of their history's age, or of the cluster's limit."""
    query = "SELECT name FROM replicated_snapshots WHERE superseded_ms <= ? ORDER BY superseded_ms LIMIT ?"
    rows = db.execute(query, (now_ms - RETENTION_MS, limit)).fetchall()
    if db.execute(
        "SELECT 1 FROM tallies WHERE name = ? AND value > ?", (HISTORY_BYTES, MAX_CLUSTER_BYTES)
    ).fetchone():
        rows += db.execute(_LARGEST)
    return [name for (name,) in rows]


def reinstate(db: sqlite3.Connection, instance: ReplicatedInstance, at_most: int, context: Context) -> int:
    """Take the newest snapshot up to a record out of the history, and return its number.

    Raises Conflict if there is none, and LimitReached if its records would fill the state.
    """
    name = instance.name
    candidates = [each for each in _older_snapshots(db, name, instance.first) if each.number <= at_most]
    if not candidates:
        raise Conflict(f"the history of {shown(name)} does not reach back to record {at_most}")
    base = candidates[-1]
    if context.counts[STATE_BYTES] + base.size_bytes >= context.most[STATE_BYTES]:
        raise LimitReached(
            f"this rewind needs {base.size_bytes:,} bytes for a while; raise the quota {STATE_BYTES}"
        )
    db.execute(_SET_SUPERSEDED, (None, name, base.number))
    return base.number


def recount(db: sqlite3.Connection, name: str, context: Context) -> None:
    """Count the rows that replicas no longer need as history, instead of towards `state.bytes`."""
    query = _SIZES.format(checksum_size=checksum_size(context.level))
    [(old_bytes, new_bytes)] = db.execute(query, {"name": name, "row_bytes": row_bytes(name)})
    db.execute("UPDATE replicated_instances SET history_bytes = ? WHERE name = ?", (new_bytes, name))
    context.counts[HISTORY_BYTES] += new_bytes - old_bytes
    context.counts[STATE_BYTES] -= new_bytes - old_bytes


def _older_snapshots(db: sqlite3.Connection, name: str, first: int) -> list[OlderSnapshot]:
    """Return the snapshots in an instance's history, the oldest first."""
    rows = db.execute(_OLDER_SNAPSHOTS, {"name": name, "first": first, "row_bytes": row_bytes(name)})
    return [OlderSnapshot(*row) for row in rows]
