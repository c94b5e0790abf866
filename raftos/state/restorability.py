"""Checks that a cluster can start from a copy of the state. Backups, snapshots and restores share it."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from functools import cache

from raftos import levels
from raftos.errors import UNDECODABLE
from raftos.state import clock, dedup, events, migrations, storage, tally
from raftos.state.domains.authority.domain import load as load_rotation_record
from raftos.state.domains.table import DOMAINS
from raftos.state.integrity import find_damage

BASE_SCHEMA = "".join(
    (storage.SCHEMA, tally.SCHEMA, clock.SCHEMA, events.SCHEMA, dedup.SCHEMA, *(d.schema for d in DOMAINS))
)
HeaderFields = tuple[str, int, bytes, int]
"""Cluster id, log index, state hash and format."""

_TABLES = "SELECT name FROM sqlite_schema WHERE type = 'view' OR type = 'table' AND rootpage > 0"


def find_fault(db: sqlite3.Connection, expected: HeaderFields) -> str | None:
    """Return why a state cannot be restored, or None. Raises sqlite3.Error if the local disk fails."""
    try:
        return find_damage(db) or _find_mismatch(db, expected)
    except sqlite3.Error as error:
        if storage.is_local_error(error) and not storage.is_damage(error):
            raise
        return str(error)
    except UNDECODABLE as error:
        return f"a name or a record cannot be decoded: {error}"


def _is_newer(db: sqlite3.Connection, state_format: int) -> bool:
    """Whether a later version wrote this state, so that only its `backup_*` views can be relied on."""
    has_views = bool(db.execute("SELECT 1 FROM sqlite_schema WHERE name = 'backup_state'").fetchone())
    return has_views and (state_format > levels.FORMAT or tally.enabled_level(db) > levels.LEVEL)


def _find_mismatch(db: sqlite3.Connection, expected: HeaderFields) -> str | None:
    """Describe how a well-formed database differs from its snapshot's header or its level's schema.

    Returns None if it does not.
    """
    if _is_newer(db, expected[3]):  # The member has checked what this version cannot.
        stamp = db.execute("SELECT cluster_id, applied_index, state_hash FROM backup_state").fetchone()
        return None if stamp == expected[:3] else "it does not match the snapshot's header"
    stamps = db.execute("SELECT cluster_id, applied_index, state_hash, format FROM machine").fetchall()
    if [stamp[:3] for stamp in stamps] != [expected[:3]] or stamps[0][3] > expected[3]:
        return "it does not match the snapshot's header"
    if (found := stamps[0][3]) == levels.OLDEST_FORMAT:
        return None
    if why := levels.unreadable(found):
        return f"it {why}"
    level = tally.enabled_level(db)
    if found != max((each.format for each in migrations.MIGRATIONS if each.level <= level), default=found):
        return f"its format {found} does not match its feature level {level}"
    columns = _columns(db)
    for table, names in _expected_columns(level).items():
        if not names <= columns.get(table, names):
            return f"the table {table!r} has the wrong columns"
    for domain in DOMAINS:
        if domain.check_restorable and domain.name in columns:
            domain.check_restorable(db)
    if "secret_rotation" in columns:
        load_rotation_record(db)
    return None


def _columns(db: sqlite3.Connection) -> dict[str, set[str]]:
    """Return the column names of each table and view."""
    return {
        table: {name for (name,) in db.execute("SELECT name FROM pragma_table_info(?)", (table,))}
        for (table,) in db.execute(_TABLES).fetchall()
    }


def create_base_state(db: sqlite3.Connection) -> None:
    """Create an empty state of the base format, before any migration, in an empty database."""
    db.executescript(BASE_SCHEMA)
    db.execute(storage.INSERT_MACHINE, (levels.BASE_FORMAT, ""))


@cache
def _expected_columns(level: int) -> dict[str, set[str]]:
    """Return the column names that each table and view has at a feature level."""
    with closing(sqlite3.connect(":memory:")) as db:
        create_base_state(db)
        migrations.migrate(db, level)
        return _columns(db)
