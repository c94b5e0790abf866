"""The cluster's defaults for task options. They are tallies, so snapshots and backups include them."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable

from msgspec import UNSET

from raftos.state.command import Ok, Result
from raftos.state.domain import Context
from raftos.state.domains.tasks.types import GetDefaults, SetDefaults, TaskDefaults

PAUSES = "tasks.pauses"
"""The tally that is 1 while the default of `on_disconnect` is `pause`."""
KEEPS_LOGS = "tasks.keeps_logs"
PREEMPTIBLE = "tasks.preemptible"


def apply_set_defaults(_db: sqlite3.Connection, command: SetDefaults, context: Context) -> Result:
    if command.on_disconnect is not UNSET:
        context.counts[PAUSES] = int(command.on_disconnect == "pause")
    if command.keep_logs is not UNSET:
        context.counts[KEEPS_LOGS] = int(command.keep_logs)
    if command.preemptible is not UNSET:
        context.counts[PREEMPTIBLE] = int(command.preemptible)
    return Ok(_defaults(context.counts.get))


def get_defaults(db: sqlite3.Connection, _query: GetDefaults) -> TaskDefaults:
    return _defaults(dict(db.execute("SELECT name, value FROM tallies")).get)


def _defaults(tally: Callable[[str], int | None]) -> TaskDefaults:
    """Build the cluster's defaults from a function that reads a tally by name."""
    on_disconnect = "pause" if tally(PAUSES) else "stop"
    return TaskDefaults(on_disconnect, bool(tally(KEEPS_LOGS)), bool(tally(PREEMPTIBLE)))
