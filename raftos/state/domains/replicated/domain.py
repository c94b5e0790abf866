"""When instances are trimmed, their invariants, and `DOMAIN`."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.levels import REPLICATED_SINCE
from raftos.state.domain import Domain, rejecting
from raftos.state.domains.replicated import apply, queries
from raftos.state.domains.replicated.types import (
    ANSWERS,
    COUNT,
    MAX_INSTANCES,
    AppendRecord,
    CreateInstance,
    InstanceReset,
    ListInstances,
    ReadRecords,
    ReadSnapshotPart,
    RecordAppended,
    RemoveInstance,
    RewindInstance,
    StoreSnapshotPart,
    TrimInstance,
    UpgradeInstance,
)
from raftos.state.limits import shown
from raftos.state.tally import ROW_BYTES, Tally

KEEP_MS = 60_000
"""How long superseded records stay, because their callers need them to compute their results."""
TRIMS_PER_ROUND = 8

_KEPT_BYTES = """
SELECT total(? + length(CAST(name AS BLOB)) + size) FROM (
    SELECT name, length(data) AS size FROM replicated_records
    UNION ALL SELECT name, length(data) FROM replicated_parts
)
"""
_WITH_GAPS = """
SELECT name FROM replicated_instances i
WHERE last - first != (SELECT count(*) FROM replicated_records WHERE name = i.name AND number > first)
    OR NOT EXISTS (SELECT 1 FROM replicated_snapshots WHERE name = i.name AND number = first)
UNION SELECT name FROM replicated_snapshots s WHERE parts != (
    SELECT count(*) FROM replicated_parts WHERE name = s.name AND number = s.number AND digest = s.digest
)
"""


def due(db: sqlite3.Connection, now_ms: int) -> list[TrimInstance]:
    before_ms = now_ms - KEEP_MS
    query = "SELECT name FROM replicated_instances WHERE trim_ms <= ? ORDER BY trim_ms LIMIT ?"
    return [TrimInstance(name, before_ms) for (name,) in db.execute(query, (before_ms, TRIMS_PER_ROUND))]


def kept_bytes(db: sqlite3.Connection) -> int:
    return int(db.execute(_KEPT_BYTES, (ROW_BYTES,)).fetchone()[0])


def check(db: sqlite3.Connection) -> Iterator[str]:
    for (name,) in db.execute(_WITH_GAPS):
        yield f"the replicated instance {shown(name)} is missing a record or a part of a snapshot"


DOMAIN = Domain(
    name="replicated",
    since=REPLICATED_SINCE,
    commands={
        CreateInstance: rejecting(apply.apply_create),
        AppendRecord: rejecting(apply.apply_append),
        UpgradeInstance: rejecting(apply.apply_append),
        StoreSnapshotPart: rejecting(apply.apply_store_snapshot),
        RewindInstance: rejecting(apply.apply_rewind),
        RemoveInstance: rejecting(apply.apply_remove),
        TrimInstance: rejecting(apply.apply_trim),
    },
    queries={
        ReadRecords: queries.read_records,
        ReadSnapshotPart: queries.read_snapshot_part,
        ListInstances: queries.list_instances,
    },
    answers=ANSWERS,
    events=(RecordAppended, InstanceReset),
    contents={RecordAppended: queries.data_of},
    tallies={COUNT: Tally(MAX_INSTANCES, REPLICATED_SINCE)},
    kept_bytes=kept_bytes,
    grows=dict.fromkeys((CreateInstance, AppendRecord, UpgradeInstance, StoreSnapshotPart), lambda _: True),
    due=due,
    check=check,
)
