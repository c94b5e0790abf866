"""The cluster's defaults for task options. They are tallies, so snapshots and backups include them."""

from __future__ import annotations

import sqlite3

from raftos.state.command import Ok, Result
from raftos.state.domain import Context
from raftos.state.domains.tasks.types import GetDefaults, SetDefaults, TaskDefaults

PAUSES = "tasks.pauses"
"""The tally that is 1 while the default of `on_disconnect` is `pause`."""


def apply_set_defaults(_db: sqlite3.Connection, command: SetDefaults, context: Context) -> Result:
    context.counts[PAUSES] = int(command.on_disconnect == "pause")
    return Ok(TaskDefaults(command.on_disconnect))


def get_defaults(db: sqlite3.Connection, _query: GetDefaults) -> TaskDefaults:
    pauses = db.execute("SELECT 1 FROM tallies WHERE name = ? AND value", (PAUSES,)).fetchone()
    return TaskDefaults("pause" if pauses else "stop")
