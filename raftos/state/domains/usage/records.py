"""Reads the price list, budgets and usage totals."""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import Iterator, Sequence

import msgspec

from raftos.state.clock import wall_of
from raftos.state.domains.ledger import records
from raftos.state.domains.tasks import CORE, NUMBER_BITS, RUNNING, STOPPING
from raftos.state.domains.tasks.metering import DAY_MS, Totals, charges_used_cpu, decode_metered
from raftos.state.domains.usage.types import Budget, Budgets, GetUsage, Prices, UsageReport, UsageRow
from raftos.state.limits import MAX_INTEGER

_BUDGETS = "SELECT principal, account FROM budgets WHERE ?1 IS NULL OR principal = ?1 ORDER BY principal"
_STORED = """
SELECT CASE ?1 WHEN 'user' THEN owner WHEN 'node' THEN node ELSE date(day * 86400, 'unixepoch') END,
    iif(?1 = 'user', principal, ''), total(attempts), total(cpu), total(memory), total(gpu),
    total(used_cpu_ms), total(used_memory_mib_s), total(cost)
FROM usage WHERE day BETWEEN ?2 AND ?3 AND (?4 IS NULL OR principal = ?4) AND ?5 IN ('', node) GROUP BY 1, 2
"""
_UNMETERED = f"""
SELECT node, total(max(0, ? - max(since_ms, metered_ms))), kept
FROM tasks INDEXED BY tasks_running JOIN submissions ON submissions.id = tasks.id >> {NUMBER_BITS}
WHERE state IN ({RUNNING}, {STOPPING}) GROUP BY submissions.id, node
"""
_TODAY = f"SELECT wall / 86400000, date(wall / 1000, 'unixepoch') FROM (SELECT {wall_of('?1')} AS wall)"


def prices_of(db: sqlite3.Connection) -> Prices | None:
    """Return the price list, or None if none is set."""
    row = db.execute("SELECT account, cpu, memory, gpu, grace_ms FROM prices").fetchone()
    if row is None:
        return None
    return msgspec.structs.replace(Prices(*row), used_cpu=charges_used_cpu(db))


def budgets_of(db: sqlite3.Connection, principal: str | None = None) -> Budgets:
    """All budgets, or that of one principal."""
    found = [
        (name, records.load(db, account)) for name, account in db.execute(_BUDGETS, (principal,)).fetchall()
    ]
    items = [Budget(name, each.name, each.unit, each.available, each.available <= 0) for name, each in found]
    return Budgets(items, prices_of(db))


def report(
    db: sqlite3.Connection, query: GetUsage, principals: Sequence[str | None] = (None,)
) -> UsageReport:
    """The usage of these principals. None stands for all."""
    totals: defaultdict[tuple[str, str], Totals] = defaultdict(Totals)
    for principal in principals:
        for key, added in _parts(db, query, principal):
            totals[key] = totals[key].plus(added)
    return UsageReport([_row(*key, total) for key, total in sorted(totals.items())])


def _parts(
    db: sqlite3.Connection, query: GetUsage, principal: str | None
) -> Iterator[tuple[tuple[str, str], Totals]]:
    """Yield each stored total and each unmetered reservation, with the key of its row in the report."""
    first = query.since_ms // DAY_MS
    last = (MAX_INTEGER if query.until_ms is None else query.until_ms) // DAY_MS
    for row in db.execute(_STORED, (query.by, first, last, principal, query.node)):
        yield row[:2], Totals(*map(int, row[2:]))
    [(today, date)] = db.execute(_TODAY, (query.now_ms,))
    for node, duration_ms, blob in db.execute(_UNMETERED, (query.now_ms,)) if first <= today <= last else ():
        work = decode_metered(blob)
        if principal in {None, work.origin.principal} and query.node in {"", node}:
            keys = {"user": (work.owner, work.origin.principal), "node": (node, ""), "day": (date, "")}
            yield keys[query.by], Totals(0, *work.reserved(int(duration_ms)))


def _row(name: str, principal: str, total: Totals) -> UsageRow:
    """Convert totals to a row of the report, in hours."""

    def hours(milliseconds: float) -> float:
        return round(milliseconds / 3_600_000, 6)

    return UsageRow(
        name=name,
        principal=principal,
        attempts=total.attempts,
        reserved_core_hours=hours(total.cpu / CORE),
        used_core_hours=hours(total.used_cpu_ms),
        reserved_gib_hours=hours(total.memory / 1_024),
        used_gib_hours=hours(1_000 * total.used_memory_mib_s / 1_024),
        reserved_gpu_hours=hours(total.gpu),
        cost=total.cost,
    )
