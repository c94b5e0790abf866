"""The occurrences of a trigger that keeps a folder up to date.

An occurrence names the files that have changed, or none if its run must check all of them. One waiting
occurrence is enough, so later ones are merged into it.
"""

from __future__ import annotations

import sqlite3

import msgspec

from raftos.state.domain import Context
from raftos.state.domains.triggers import records
from raftos.state.domains.triggers.records import Occurrence, TriggerRecord
from raftos.state.domains.triggers.types import ALL_FILES, Changes
from raftos.state.tally import STATE_BYTES

MAX_CHANGES_BYTES = 32 << 10
"""Several hundred paths. Beyond that, one listing is cheaper than a lookup of each."""

_LAST = "SELECT number, occurrence FROM trigger_queue WHERE name = ? ORDER BY number DESC LIMIT 1"
_REPLACE = "UPDATE trigger_queue SET occurrence = ? WHERE name = ? AND number = ?"


def encode_changes(paths: set[str]) -> str:
    encoded = msgspec.json.encode(Changes(sorted(paths)))
    return encoded.decode() if len(encoded) <= MAX_CHANGES_BYTES else ALL_FILES


def merge(db: sqlite3.Connection, record: TriggerRecord, new: Occurrence, context: Context) -> None:
    """Add an occurrence's changes to the one that waits."""
    [(number, blob)] = db.execute(_LAST, (record.name,))
    waiting = records.decode_occurrence(blob)
    earlier = msgspec.json.decode(waiting.data, type=Changes).paths
    later = msgspec.json.decode(new.data, type=Changes).paths
    data = ALL_FILES if earlier is None or later is None else encode_changes({*earlier, *later})
    merged = records.encode(Occurrence(waiting.time_ms, new.cause, data))
    db.execute(_REPLACE, (merged, record.name, number))
    context.counts[STATE_BYTES] += len(merged) - len(blob)
