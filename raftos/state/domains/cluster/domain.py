"""The cluster domain's definition: enables a feature level, and reports the enabled one."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos import levels
from raftos.state.command import MAX_ROWS, Ok, Rejected, Result
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context, Domain
from raftos.state.domains.cluster import backups
from raftos.state.domains.cluster.types import (
    ANSWERS,
    MAX_NAMED,
    Enable,
    HistoryResumed,
    Level,
    LevelEnabled,
    RecordBackup,
    RecordBackupDamage,
    SetBackupMaxAge,
    Show,
    ShowBackup,
)
from raftos.state.tally import CLUSTER_LEVEL

SCHEMA = ""
"""The cluster domain has no tables of its own: the enabled feature level is a row of the counter table
`tallies`, and each member's supported level is a column of the table `members`.
"""


# SQL statements and functions that apply the command `cluster.enable`

_LEVEL = "SELECT value FROM tallies WHERE name = ?"
_MEMBERS = "SELECT id, name, state, level FROM members ORDER BY name LIMIT ?"


def apply_enable(db: sqlite3.Connection, command: Enable, context: Context) -> Result:
    enabled = context.counts[CLUSTER_LEVEL]
    if command.level <= enabled:
        return Rejected("conflict", f"level {enabled} is enabled already, and levels never go down")
    behind = _blocking_members(db, command)
    if behind:
        return Rejected(
            "not_enabled",
            reworded(
                "level_blocked",
                "cannot enable level {level}, which is not supported by {members}; upgrade every "
                "member first",
                level=command.level,
                members=", ".join(behind[:MAX_NAMED]),
            ),
        )
    context.enable(command.level)
    context.emit(LevelEnabled(CLUSTER_LEVEL, command.level))
    return Ok(Level(command.level))


def _blocking_members(db: sqlite3.Connection, command: Enable) -> list[str]:
    """Return the members that do not support the feature level `command.level`, or have not registered."""
    missing = dict.fromkeys(command.members)
    behind = []
    for member_id, name, state, level in db.execute(_MEMBERS, (MAX_ROWS,)):
        if level < command.level and (state == "alive" or member_id in missing):
            behind.append(name)
        missing.pop(member_id, None)
    return [*behind, *missing]


# The query that reads the cluster's enabled feature level


def show(db: sqlite3.Connection, _query: Show) -> Level:
    """Return the enabled feature level."""
    (value,) = db.execute(_LEVEL, (CLUSTER_LEVEL,)).fetchone()
    return Level(value)


# Consistency check: this version must support the cluster's enabled feature level


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message if this version does not support the enabled feature level."""
    if why := levels.unknown(show(db, Show()).level):
        yield why


DOMAIN = Domain(
    name="cluster",
    schema=SCHEMA,
    commands={
        Enable: apply_enable,
        RecordBackup: backups.apply_record,
        RecordBackupDamage: backups.apply_damage,
        SetBackupMaxAge: backups.apply_max_age,
    },
    queries={Show: show, ShowBackup: backups.show},
    tallies=backups.TALLIES,
    answers=ANSWERS,
    events=(LevelEnabled, HistoryResumed),
    check=check,
)
