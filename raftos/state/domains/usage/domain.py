"""The invariants of usage and budgets, and `DOMAIN`. The tables are in `state/migrations/level4.py`."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.levels import USAGE_SINCE
from raftos.state.domain import Domain, rejecting
from raftos.state.domains.tasks import Done
from raftos.state.domains.usage import apply, records
from raftos.state.domains.usage.types import (
    ANSWERS,
    BudgetChanged,
    GetUsage,
    ListBudgets,
    SetBudget,
    SetPrices,
)

_UNPAYABLE = """
SELECT principal FROM budgets WHERE account NOT IN (
    SELECT name FROM ledger_accounts
    WHERE unit = (SELECT unit FROM prices JOIN ledger_accounts ON name = account)
)
"""


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each budget that has no account in the unit of the price list."""
    for (principal,) in db.execute(_UNPAYABLE):
        yield f"the budget of {principal} has no account in the unit of the price list"


DOMAIN = Domain(
    name="usage",
    since=USAGE_SINCE,
    commands={
        SetPrices: rejecting(apply.set_prices),
        SetBudget: rejecting(apply.set_budget),
        apply.MeterTasks: apply.meter_tasks,
        apply.ChargeAccount: rejecting(apply.charge_account),
    },
    queries={GetUsage: records.report, ListBudgets: lambda db, _query: records.budgets_of(db)},
    answers={**ANSWERS, apply.MeterTasks: Done, apply.ChargeAccount: Done},
    events=(BudgetChanged,),
    due=apply.due,
    check=check,
)
