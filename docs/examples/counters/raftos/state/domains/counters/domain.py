"""The logic and invariants of counters. When this grows, move parts to `apply.py` and `queries.py`."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.levels import COUNTERS_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context, Domain
from raftos.state.domains.counters.types import (
    ANSWERS,
    COUNT,
    MAX_AMOUNT,
    MAX_COUNTERS,
    Add,
    Changed,
    Counter,
    Get,
)
from raftos.state.limits import shown
from raftos.state.tally import ROW_BYTES, STATE_BYTES, Tally


def get(db: sqlite3.Connection, query: Get) -> Counter:
    row = db.execute("SELECT amount FROM counters WHERE name = ?", (query.name,)).fetchone()
    return Counter(query.name, row[0] if row else 0)


def apply_add(db: sqlite3.Connection, command: Add, context: Context) -> Result:
    name = command.name
    before = get(db, Get(command.name)).amount
    amount = before + command.amount
    added_rows = bool(amount) - bool(before)
    if not 0 <= amount <= MAX_AMOUNT:
        return Rejected("conflict", f"{shown(name)} would be {amount}; a counter is from 0 to {MAX_AMOUNT}")
    if added_rows > 0 and context.counts[COUNT] >= context.most[COUNT]:
        return Rejected("limit_reached", f"the quota {COUNT} is reached; set a counter to 0, or raise it")

    if amount:
        db.execute("REPLACE INTO counters (name, amount) VALUES (?, ?)", (name, amount))
    else:
        db.execute("DELETE FROM counters WHERE name = ?", (name,))
    context.counts[COUNT] += added_rows
    context.counts[STATE_BYTES] += added_rows * (ROW_BYTES + len(name.encode()))
    context.emit(Changed(name))
    return Ok(Counter(name, amount))


def kept_bytes(db: sqlite3.Connection) -> int:
    query = "SELECT total(? + length(CAST(name AS BLOB))) FROM counters"
    return int(db.execute(query, (ROW_BYTES,)).fetchone()[0])


def check(db: sqlite3.Connection) -> Iterator[str]:
    for name, amount in db.execute("SELECT name, amount FROM counters WHERE amount <= 0"):
        yield f"the counter {shown(name)} has a row with {amount}"


DOMAIN = Domain(
    name="counters",
    since=COUNTERS_SINCE,
    commands={Add: apply_add},
    queries={Get: get},
    answers=ANSWERS,
    events=(Changed,),
    tallies={COUNT: Tally(MAX_COUNTERS, COUNTERS_SINCE)},
    kept_bytes=kept_bytes,
    grows={Add: lambda command: command.amount > 0},  # A full state still lets users free space.
    check=check,
)
