"""Policy checks for the ledger and usage. A debit needs a write grant, and a credit a read grant."""

from __future__ import annotations

import sqlite3

from raftos.member.auth.signatures import check_signatures
from raftos.rpc.base import Identity
from raftos.rpc.contracts import CallContract
from raftos.state.domains import ledger, usage
from raftos.state.domains.access import principals
from raftos.state.domains.ledger import queries
from raftos.state.domains.ledger.records import entries_with_id
from raftos.state.domains.usage import records


def check_transfers(who: Identity, command: ledger.PostTransfers | ledger.PlaceHold) -> None:
    """Require write access to each debited account, and read access to each credited one."""
    for transfer in (command.transfer,) if isinstance(command, ledger.PlaceHold) else command.transfers:
        who.grants.require("write", "ledger", transfer.debit)
        who.grants.require("read", "ledger", transfer.credit)


def check_hold(
    db: sqlite3.Connection, who: Identity, command: ledger.SettleHold | ledger.ReleaseHold
) -> None:
    """Require a write grant for either account of the hold that a command ends. Raises Denied."""
    who.grants.require("read", "ledger", command.debit)
    found = entries_with_id(db, command.debit, command.id)
    if not any(who.grants.allows("write", "ledger", entry.credit) for entry, _ in found):
        who.grants.require("write", "ledger", command.debit)


def check_call(who: Identity, request: CallContract) -> None:
    """Require write access to a contract, and to the account that pays for the call."""
    who.grants.require("write", "ledger", request.name)
    if request.payment is not None:
        who.grants.require("write", "ledger", request.payment.debit)


def check_all(who: Identity, _query: ledger.ListBlocks) -> None:
    """Require read access to the whole ledger. Raises Denied."""
    who.grants.require("read", "ledger", "")


def list_accounts(db: sqlite3.Connection, who: Identity, query: ledger.ListAccounts) -> ledger.Accounts:
    return queries.list_accounts(db, query, who.grants.prefixes("read", "ledger"))


def own_usage(db: sqlite3.Connection, who: Identity, query: usage.GetUsage) -> usage.UsageReport:
    return records.report(db, query, principals.visible_to(db, who.principal))


def own_budget(db: sqlite3.Connection, who: Identity, _query: usage.ListBudgets) -> usage.Budgets:
    found = [records.budgets_of(db, each) for each in principals.visible_to(db, who.principal)]
    return usage.Budgets([budget for each in found for budget in each.items], records.prices_of(db))


async def verify_signatures(
    _member: object, _who: Identity, command: ledger.PostTransfers | ledger.PlaceHold, _deadline: float
) -> None:
    """Verify the signatures of a command's transfers, before it is proposed. Raises Denied."""
    if isinstance(command, ledger.PlaceHold):
        await check_signatures([command.transfer], command.timeout_ms)
    else:
        await check_signatures(command.transfers)
