"""Sets prices and budgets, meters long tasks, and posts accrued charges to the ledger.

Tasks with a budget are metered every minute, or every `grace_ms` if that is shorter; others every hour, so
that a quiet cluster stays quiet. An account is charged once an hour, and when it is exhausted and idle.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from typing import Annotated, ClassVar

from msgspec import UNSET

from raftos.errors import Conflict, InvalidInput, LimitReached, NotFound
from raftos.levels import USAGE_DATES_SINCE, USAGE_SINCE
from raftos.state.clock import wall_of
from raftos.state.command import MAX_ROWS, Command, Ok, described
from raftos.state.domain import Context
from raftos.state.domains.access import CLUSTER_PRINCIPAL, principals
from raftos.state.domains.ledger import LedgerEntry, records
from raftos.state.domains.tasks import NUMBER_BITS, RUNNING, STOPPING, Done, metering
from raftos.state.domains.usage.records import budgets_of, prices_of
from raftos.state.domains.usage.types import KEPT_DAYS, MAX_BUDGETS, BudgetChanged, SetBudget, SetPrices
from raftos.state.limits import check_count

HOUR_MS = 3_600_000

_RUNNING = f"""
SELECT tasks.id, max(since_ms, metered_ms), account FROM tasks INDEXED BY tasks_running
    JOIN submissions ON submissions.id = tasks.id >> {NUMBER_BITS}
    LEFT JOIN budgets ON budgets.principal_number = submissions.principal
WHERE state IN ({RUNNING}, {STOPPING})
"""
_OF_PRINCIPAL = f"""
SELECT tasks.id FROM tasks INDEXED BY tasks_running JOIN submissions ON submissions.id = tasks.id >> \
{NUMBER_BITS}
WHERE state IN ({RUNNING}, {STOPPING}) AND principal = ? ORDER BY tasks.id LIMIT ?
"""
_BUDGETS = """
SELECT account, accrued, balance - held - accrued <= floor AS is_exhausted, exhausted_ms IS NOT NULL,
    posted_ms
FROM budgets JOIN ledger_accounts ON name = account WHERE accrued OR is_exhausted = (exhausted_ms IS NULL)
"""
_OLD = """
DELETE FROM usage WHERE (day, principal, owner, node) IN
    (SELECT day, principal, owner, node FROM usage WHERE day < ? ORDER BY 1, 2, 3, 4 LIMIT ?)
"""
_NEW_BUDGET = """
INSERT INTO budgets (principal, principal_number, account, remainder, posted_ms, exhausted_ms)
VALUES (?, ?, ?, 0, ?, NULL)
"""
_MARK = """
UPDATE budgets SET exhausted_ms = iif(?1, ?2, NULL) WHERE account = ?3 AND (exhausted_ms IS NOT NULL) != ?1
"""


class MeterTasks(Command, frozen=True, tag="usage.meter"):
    """Meter running tasks up to now, and delete some of the totals that are too old."""

    since: ClassVar[int] = USAGE_SINCE
    internal: ClassVar[bool] = True

    tasks: Annotated[tuple[int, ...], described("The tasks.")]

    def validate(self) -> None:
        check_count("tasks", len(self.tasks), 0, MAX_ROWS)


class ChargeAccount(Command, frozen=True, tag="usage.charge"):
    """Post an account's accrued charges, and record whether it is exhausted."""

    since: ClassVar[int] = USAGE_SINCE
    internal: ClassVar[bool] = True

    account: Annotated[str, described("The account of one or more budgets.")]


def set_prices(db: sqlite3.Connection, command: SetPrices, _context: Context) -> Ok:
    """Replace the price list, if its account can receive the charges of every budget."""
    revenue = records.load(db, command.account)
    if revenue.contract:
        raise InvalidInput("a contract cannot receive charges")
    for budget in budgets_of(db).items:
        if budget.unit != revenue.unit or budget.account == revenue.name:
            raise Conflict(f"{revenue.name} cannot receive the charges of {budget.account}, in {budget.unit}")
    row = (command.account, command.cpu, command.memory, command.gpu, command.grace_ms)
    used_cpu = metering.charges_used_cpu(db) if command.used_cpu is UNSET else command.used_cpu
    db.execute("REPLACE INTO prices (id, account, cpu, memory, gpu, grace_ms) VALUES (0, ?, ?, ?, ?, ?)", row)
    if used_cpu:
        db.execute("UPDATE prices SET used_cpu = 1")
    return Ok(prices_of(db))


def set_budget(db: sqlite3.Connection, command: SetBudget, context: Context) -> Ok:
    """Set or remove a principal's budget, after charging its use so far to the previous one."""
    principal = principals.qualified(db, command.principal)
    before = db.execute("SELECT account FROM budgets WHERE principal = ?", (principal,)).fetchone()
    if command.account is None:
        if before is None:
            raise NotFound(f"{principal} has no budget")
        number = principals.number_of(db, principal)
    else:
        _check_budget(db, principal, command.account, is_new=before is None)
        number = principals.bind(db, principals.named(db, principal), context).number
    # Time up to now belongs to the previous budget, if any.
    metering.meter(db, [task for (task,) in db.execute(_OF_PRINCIPAL, (number, MAX_ROWS))], context)
    db.execute("DELETE FROM budgets WHERE principal = ?", (principal,))
    if before is not None:
        charge_account(db, ChargeAccount(before[0]), context)
    if command.account is not None:
        db.execute(_NEW_BUDGET, (principal, number, command.account, context.time_ms))
    return Ok(budgets_of(db, principal))


def _check_budget(db: sqlite3.Connection, principal: str, name: str, *, is_new: bool) -> None:
    """Raise an error unless the account `name` can pay for a principal's tasks."""
    if (prices := prices_of(db)) is None:
        raise Conflict("there is no price list; set one with `raftos budget prices`")
    if principal == CLUSTER_PRINCIPAL:
        raise InvalidInput("the holder of the cluster secret cannot have a budget; name a user or token")
    account = records.load(db, name)
    revenue = records.load(db, prices.account)
    if account.key or account.contract:
        raise InvalidInput(f"{name} has a wallet or a contract, so the cluster cannot debit it")
    if account.unit != revenue.unit or name == revenue.name:
        raise InvalidInput(f"a budget needs an account in {revenue.unit} other than {revenue.name}")
    if is_new and db.execute("SELECT count(*) FROM budgets").fetchone()[0] >= MAX_BUDGETS:
        raise LimitReached(f"there are {MAX_BUDGETS} budgets; remove some")


def meter_tasks(db: sqlite3.Connection, command: MeterTasks, context: Context) -> Ok:
    """Meter running tasks up to now, and delete some of the totals that are too old."""
    metering.meter(db, dict.fromkeys(command.tasks), context)
    now_ms = context.time_ms
    if context.level >= USAGE_DATES_SINCE:  # Either clock may be ahead.
        now_ms = min(now_ms, context.wall_of(now_ms))
    db.execute(_OLD, (now_ms // metering.DAY_MS - KEPT_DAYS, MAX_ROWS - len(command.tasks)))
    return Ok(Done([]))


def charge_account(db: sqlite3.Connection, command: ChargeAccount, context: Context) -> Ok:
    """Post an account's accrued charges to the ledger, and record whether it is exhausted."""
    account = records.load(db, command.account)
    prices = prices_of(db)
    if account.accrued and prices is not None:
        with suppress(InvalidInput):  # A balance at the limit of its range: the charge stays accrued.
            block = records.BlockBuilder(db, context)
            block.add(
                LedgerEntry(
                    kind="charge",
                    id="",
                    debit=account.name,
                    credit=prices.account,
                    amount=account.accrued,
                    unit=account.unit,
                )
            )
            block.commit()
            db.execute("UPDATE ledger_accounts SET accrued = 0 WHERE name = ?", (account.name,))
    db.execute("UPDATE budgets SET posted_ms = ? WHERE account = ?", (context.time_ms, account.name))
    if db.execute(_MARK, (account.available <= 0, context.time_ms, account.name)).rowcount:
        context.emit(BudgetChanged(account.name, account.available <= 0))
    return Ok(Done([]))


def due(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    """Return the commands that meter running tasks, delete old totals and charge accounts."""
    prices = prices_of(db)
    running = db.execute(_RUNNING).fetchall()
    interval_ms = HOUR_MS if prices is None else min(60_000, max(prices.grace_ms, 1_000))
    # When one task is due, those that are half due go with it: fewer log entries.
    ages = [
        (task, (now_ms - at_ms) / (interval_ms if account else HOUR_MS)) for task, at_ms, account in running
    ]
    tasks = [task for task, age in ages if age >= 0.5] if any(age >= 1 for _, age in ages) else []
    commands: list[Command] = [
        MeterTasks(tuple(tasks[at : at + MAX_ROWS])) for at in range(0, len(tasks), MAX_ROWS)
    ]
    [(date_ms,)] = db.execute(f"SELECT min(?1, {wall_of('?1')})", (now_ms,))
    if db.execute("SELECT 1 FROM usage WHERE day < ?", (date_ms // metering.DAY_MS - KEPT_DAYS,)).fetchone():
        commands.append(MeterTasks(()))
    busy = {account for _, _, account in running}
    accounts = [
        account
        for account, accrued, is_exhausted, is_marked, posted_ms in db.execute(_BUDGETS)
        if is_exhausted != is_marked
        or (
            accrued
            and now_ms - posted_ms >= (interval_ms if is_exhausted and account not in busy else HOUR_MS)
        )
    ]
    return [*commands, *map(ChargeAccount, dict.fromkeys(accounts))]
