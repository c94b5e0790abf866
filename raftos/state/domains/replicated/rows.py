"""An instance's row.

`total_bytes` is the size of all records so far, trimmed or not. A snapshot is complete once it has a row in
`replicated_snapshots`.
"""

from __future__ import annotations

import sqlite3

from raftos.errors import NotFound
from raftos.state.domains.replicated.types import ReplicatedInstance
from raftos.state.limits import shown

INSTANCES = """
SELECT i.name, max(epoch, :resumed), i.version, first, snapshot, last, state_bytes,
    i.total_bytes - s.total_bytes, stored_bytes
FROM replicated_instances i JOIN replicated_snapshots s ON s.name = i.name AND s.number = i.snapshot
"""
_ONE_INSTANCE = f"{INSTANCES} WHERE i.name = :name"


def missing(name: str) -> NotFound:
    return NotFound(f"there is no replicated instance {shown(name)}; see `raftos replicated ls`")


def instance_of(db: sqlite3.Connection, name: str, resumed_revision: int) -> ReplicatedInstance:
    """Read an instance, given the revision of the last restore or recovery. Raises NotFound."""
    row = db.execute(_ONE_INSTANCE, {"name": name, "resumed": resumed_revision}).fetchone()
    if row is None:
        raise missing(name)
    return ReplicatedInstance(*row)
