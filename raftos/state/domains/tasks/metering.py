"""Adds the reservations of running attempts to the usage totals, and accrues their cost against budgets.

An attempt is metered from the later of `since_ms` and `metered_ms`, so it must be metered before anything
changes `since_ms`. Cluster time stops without a leader, so outages are free. The `usage` domain reads the
totals and posts the accrued cost.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Iterable
from operator import add
from typing import NamedTuple

import msgspec

from raftos.levels import USAGE_SINCE
from raftos.state.domain import Context
from raftos.state.domains.access import Origin
from raftos.state.domains.tasks.spec import CORE, NUMBER_BITS, RUNNING, STOPPING
from raftos.state.domains.tasks.types import Ending
from raftos.state.limits import MAX_INTEGER

DAY_MS = 86_400_000
COST_SCALE = 3_600_000 * CORE * 1_024
"""Costs are computed in these fractions of a unit: prices are per hour, core and GiB."""

_RUNNING = (
    f"SELECT node, attempt, max(since_ms, metered_ms) FROM tasks "
    f"WHERE id = ? AND state IN ({RUNNING}, {STOPPING})"
)
_TOTALS = "SELECT * FROM usage WHERE day = ? AND principal = ? AND owner = ? AND node = ?"
_STORE_TOTALS = """
REPLACE INTO usage (
    day, principal, owner, node, attempts, cpu, memory, gpu, used_cpu_ms, used_memory_mib_s, cost
) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
"""
_BUDGET = """
SELECT budgets.account, remainder, cpu, memory, gpu FROM budgets, prices WHERE principal = ?
"""
_ACCRUE = "UPDATE ledger_accounts SET accrued = min(accrued + ?, ?) WHERE name = ?"
_CLOSING = "SELECT exhausted_ms + grace_ms FROM budgets, prices WHERE principal = ?"


class Totals(NamedTuple):
    """The counters of a row of `usage`. Reservations are in millicores, MiB and GPUs, times milliseconds."""

    attempts: int = 0
    cpu: int = 0
    memory: int = 0
    gpu: int = 0
    used_cpu_ms: int = 0
    used_memory_mib_s: int = 0
    cost: int = 0

    def plus(self, other: Totals) -> Totals:
        """Return the sum of both totals, field by field."""
        return Totals(*map(add, self, other))


class _Needs(msgspec.Struct, frozen=True):
    needs: dict[str, int] = {}


class Metered(msgspec.Struct, frozen=True):
    """The part of a stored submission that metering reads."""

    spec: _Needs
    owner: str = ""
    origin: Origin = Origin("")

    def reserved(self, duration_ms: int) -> tuple[int, int, int]:
        """Return the reserved millicores, MiB and GPUs, each multiplied by the duration."""
        needs = self.spec.needs
        cpu = needs.get("cpu", CORE)
        memory = needs.get("memory", 0) >> 20
        gpu = needs.get("gpu", 0)
        return cpu * duration_ms, memory * duration_ms, gpu * duration_ms


decode_metered = msgspec.msgpack.Decoder(Metered).decode


def meter(db: sqlite3.Connection, attempts: Iterable[int | Ending], context: Context) -> None:
    """Meter distinct tasks that keep running, and attempts that are about to end. Others are skipped."""
    if context.level < USAGE_SINCE:
        return
    submissions: dict[int, Metered] = {}
    totals: dict[tuple[str, str, str], Totals] = {}
    excess: Counter[tuple[str, str, str]] = Counter()
    for attempt in attempts:
        task = attempt if isinstance(attempt, int) else attempt.task
        if (row := db.execute(_RUNNING, (task,)).fetchone()) is None:
            continue
        if (work := submissions.get(task >> NUMBER_BITS)) is None:
            [(blob,)] = db.execute("SELECT kept FROM submissions WHERE id = ?", (task >> NUMBER_BITS,))
            work = submissions[task >> NUMBER_BITS] = decode_metered(blob)
        node, attempt_number, since_ms = row
        duration_ms = context.time_ms - since_ms
        key = (work.origin.principal, work.owner, node)
        if isinstance(attempt, int):
            added = Totals(0, *work.reserved(duration_ms))
        elif attempt.started and (node, attempt_number) == (attempt.node, attempt.attempt):
            used = attempt.usage
            if attempt.exit_code is not None:  # A short task counts as running while it waits on its node.
                duration_ms = min(duration_ms, max(used.wall_ms, 0))
            added = Totals(1, *work.reserved(duration_ms), max(used.cpu_ms, 0), max(used.memory_mib_s, 0))
            excess[key] += max(0, used.cpu_ms * CORE - work.reserved(max(used.wall_ms, 0))[0])
        else:
            continue
        if isinstance(attempt, int) or attempt.exit_code != 0:  # Its group may stop it in this command.
            db.execute("UPDATE tasks SET metered_ms = ? WHERE id = ?", (context.time_ms, task))
        totals[key] = totals[key].plus(added) if key in totals else added
    if any(excess.values()) and not charges_used_cpu(db):
        excess.clear()
    for (principal, owner, node), added in totals.items():
        charged = added._replace(cpu=added.cpu + excess[principal, owner, node])
        _store(
            db,
            (context.wall_of(context.time_ms) // DAY_MS, principal, owner, node),
            added._replace(cost=_accrue(db, principal, charged)),
        )


def charges_used_cpu(db: sqlite3.Connection) -> bool:
    """Whether the CPU time that an attempt used beyond its reservation is charged when it ends."""
    row = db.execute("SELECT * FROM prices").fetchone()
    return row is not None and any(row[6:])  # The column `used_cpu` exists from `USED_CPU_SINCE` on.


def _store(db: sqlite3.Connection, key: tuple[int, str, str, str], added: Totals) -> None:
    """Add to the usage totals of a day, principal, owner and node."""
    row = db.execute(_TOTALS, key).fetchone()
    totals = added.plus(Totals(*row[4:])) if row else added
    values = (*key, *(min(value, MAX_INTEGER) for value in totals))
    db.execute(_STORE_TOTALS, values)


def _accrue(db: sqlite3.Connection, principal: str, added: Totals) -> int:
    """Charge a reservation to the principal's budget, if any, and return its cost in whole units.

    The fraction is carried to the next charge.
    """
    row = db.execute(_BUDGET, (principal,)).fetchone()
    if row is None:
        return 0
    account, remainder, cpu, memory, gpu = row
    scaled = 1_024 * (added.cpu * cpu + CORE * added.gpu * gpu) + CORE * added.memory * memory
    whole, remainder = divmod(remainder + scaled, COST_SCALE)
    cost: int = min(whole, MAX_INTEGER)
    db.execute("UPDATE budgets SET remainder = ? WHERE principal = ?", (remainder, principal))
    db.execute(_ACCRUE, (cost, MAX_INTEGER, account))
    return cost


def closing_ms(db: sqlite3.Connection, principal: str) -> int | None:
    """The cluster time at which an exhausted budget closes the principal's sessions; None if it has funds."""
    row = db.execute(_CLOSING, (principal,)).fetchone()
    return row[0] if row else None
