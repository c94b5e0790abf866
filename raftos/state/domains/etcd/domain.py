"""The etcd domain's definition: the schema and invariants of the etcd key space."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.levels import ETCD_SINCE, ETCD_VALUES_SINCE
from raftos.state.domain import Domain
from raftos.state.domains.etcd.apply import (
    apply_compact,
    apply_expire,
    apply_grant,
    apply_renew,
    apply_revoke,
    apply_trim,
    apply_txn,
)
from raftos.state.domains.etcd.queries import changes, due, expired_leases, find, list_leases, show_lease
from raftos.state.domains.etcd.rows import layout_of
from raftos.state.domains.etcd.types import (
    ANSWERS,
    COMPACTED,
    LEASES,
    MAX_LEASES,
    NEWEST,
    REVISION,
    Changes,
    Compact,
    Expire,
    Grant,
    ListLeases,
    Put,
    Range,
    Renew,
    Revoke,
    ShowLease,
    Trim,
    Txn,
)
from raftos.state.tally import ROW_BYTES, Tally, enabled_level

SCHEMA = f"""
CREATE TABLE IF NOT EXISTS etcd_rows (
    mod INTEGER NOT NULL,
    sub INTEGER NOT NULL,
    key BLOB NOT NULL,
    created INTEGER NOT NULL,
    version INTEGER NOT NULL,
    lease INTEGER NOT NULL,
    until INTEGER NOT NULL,
    value BLOB NOT NULL,
    PRIMARY KEY (mod, sub)
) STRICT, WITHOUT ROWID;
CREATE UNIQUE INDEX IF NOT EXISTS etcd_current ON etcd_rows (key) WHERE until = {NEWEST};
CREATE INDEX IF NOT EXISTS etcd_past ON etcd_rows (until, key) WHERE until < {NEWEST};
CREATE INDEX IF NOT EXISTS etcd_deleted ON etcd_rows (mod) WHERE version = 0 AND until = {NEWEST};
CREATE INDEX IF NOT EXISTS etcd_bound ON etcd_rows (lease, key) WHERE until = {NEWEST} AND lease != 0;
CREATE TABLE IF NOT EXISTS etcd_leases (
    id INTEGER PRIMARY KEY,
    ttl_ms INTEGER NOT NULL,
    expires_ms INTEGER NOT NULL
) STRICT;
CREATE INDEX IF NOT EXISTS etcd_expiry ON etcd_leases (expires_ms);
"""

_KEPT_BYTES = "SELECT ifnull(sum(? + length(key) + {size}), 0) FROM etcd_rows"
_UNMATCHED_VALUES = """
    SELECT 'the rows and the values do not match' WHERE (SELECT count(*) FROM etcd_values) != (
        SELECT count(value_id) FROM etcd_rows
    ) OR EXISTS (SELECT 1 FROM etcd_rows WHERE value_id NOT IN (SELECT id FROM etcd_values) AND value_id > 0)
"""
_VIOLATIONS = f"""
    SELECT 'two rows of a key follow each other at different revisions' WHERE EXISTS (
        SELECT 1 FROM etcd_rows a WHERE a.until < {NEWEST}
            AND a.until > (SELECT value FROM tallies WHERE name = ?1)
            AND NOT EXISTS (SELECT 1 FROM etcd_rows b WHERE b.key = a.key AND b.mod = a.until)
    )
    UNION ALL SELECT 'a key belongs to a lease that is gone' WHERE EXISTS (
        SELECT 1 FROM etcd_rows WHERE until = {NEWEST} AND lease != 0
            AND lease NOT IN (SELECT id FROM etcd_leases)
    )
    UNION ALL SELECT 'a row is of a coming revision' WHERE EXISTS (
        SELECT 1 FROM etcd_rows WHERE mod > (SELECT value FROM tallies WHERE name = ?2) + 1
    )
    UNION ALL SELECT 'the leases are counted wrongly' WHERE
        (SELECT count(*) FROM etcd_leases) != (SELECT value FROM tallies WHERE name = ?3)
"""  # noqa: S608 - constants


def kept_bytes(db: sqlite3.Connection) -> int:
    """Compute how much the etcd rows and their values count towards `state.bytes`."""
    (size_bytes,) = db.execute(
        _KEPT_BYTES.format(size=layout_of(enabled_level(db)).size), (ROW_BYTES,)
    ).fetchone()
    return int(size_bytes)


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each violated invariant of the etcd tables."""
    for [message] in db.execute(_VIOLATIONS, (COMPACTED, REVISION, LEASES)):
        yield message
    if enabled_level(db) >= ETCD_VALUES_SINCE:
        yield from (message for [message] in db.execute(_UNMATCHED_VALUES))


def _stores(command: Txn) -> bool:
    """Whether a transaction has a put in any branch."""
    return any(isinstance(step, Put) for step in command.steps)


DOMAIN = Domain(
    name="etcd",
    schema=SCHEMA,
    commands={
        Txn: apply_txn,
        Grant: apply_grant,
        Renew: apply_renew,
        Revoke: apply_revoke,
        Compact: apply_compact,
        Expire: apply_expire,
        Trim: apply_trim,
    },
    queries={Range: find, Changes: changes, ShowLease: show_lease, ListLeases: list_leases},
    answers=ANSWERS,
    tallies={REVISION: Tally(), COMPACTED: Tally(), LEASES: Tally(MAX_LEASES, ETCD_SINCE)},
    kept_bytes=kept_bytes,
    grows={Txn: _stores},
    due=due,
    due_under_leader=expired_leases,
    revision_tallies=(REVISION, COMPACTED),
    check=check,
)
