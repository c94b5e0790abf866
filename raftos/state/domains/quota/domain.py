"""The quota domain's definition: sets and lists the limits on the replicated state."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.errors import InvalidInput
from raftos.levels import FIRST_LEVEL, LEVEL, REFUSALS_SINCE
from raftos.state.command import MAX_ROWS, Ok, Rejected, Result
from raftos.state.domain import Context, Domain
from raftos.state.domains.quota.types import ANSWERS, List, Quota, QuotaChanged, Quotas, Set
from raftos.state.limits import shown
from raftos.state.tally import CLUSTER_LEVEL, UNLIMITED

SCHEMA = ""
"""The quota domain has no tables of its own: each quota is the limit column of a row in `tallies`, the table
of replicated counters.
"""


# SQL statements and functions that apply the command `quota.set`

_ALL = "SELECT name, value, most FROM tallies WHERE most < ? AND since <= ? ORDER BY name LIMIT ?"
_LEVEL = "SELECT value FROM tallies WHERE name = ?"


def _all(db: sqlite3.Connection, level: int) -> list[tuple[str, int, int]]:
    """Return the saved `(name, value, limit)` of each quota that exists at a feature level."""
    return db.execute(_ALL, (UNLIMITED, max(FIRST_LEVEL, level), MAX_ROWS)).fetchall()


def apply_set(db: sqlite3.Connection, command: Set, context: Context) -> Result:
    known = [name for name, *_ in _all(db, context.counts[CLUSTER_LEVEL])]
    if command.name not in known:
        return Rejected("not_found", f"there is no quota {shown(command.name)}; there are {', '.join(known)}")
    used = context.counts[command.name]
    if command.most < used and not command.force and context.level >= REFUSALS_SINCE:
        return Rejected(
            "conflict",
            f"the usage of {command.name} is {used}, so a quota of {command.most} would reject every write "
            "that adds to it; delete data first, or add --force",
        )
    context.most[command.name] = command.most
    context.emit(QuotaChanged(command.name, command.most))
    return Ok(Quota(command.name, used, command.most))


# The query that lists quotas and their usage


def list_quotas(db: sqlite3.Connection, _query: List) -> Quotas:
    (level,) = db.execute(_LEVEL, (CLUSTER_LEVEL,)).fetchone()
    return Quotas([Quota(*row) for row in _all(db, level)])


# Consistency check: no quota has a negative usage or an invalid limit


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each quota with a negative usage or an invalid limit."""
    for name, value, most in _all(db, LEVEL):
        if value < 0:
            yield f"the tally {name} is negative: {value}"
        try:
            Set(name, most).validate()
        except InvalidInput as error:
            yield error.message


DOMAIN = Domain(
    name="quota",
    schema=SCHEMA,
    commands={Set: apply_set},
    queries={List: list_quotas},
    answers=ANSWERS,
    events=(QuotaChanged,),
    check=check,
)
