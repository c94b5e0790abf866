"""Records what a contract's script decided. The commands are internal, so no caller can skip the script."""

from __future__ import annotations

import sqlite3
from hashlib import sha256
from typing import Annotated, ClassVar

from raftos.errors import Conflict, NotFound
from raftos.levels import LEDGER_SINCE
from raftos.state.command import Command, Ok, described
from raftos.state.domain import Context
from raftos.state.domains.access import Origin
from raftos.state.domains.ledger import records
from raftos.state.domains.ledger.apply import authorized_unit, caller_of, open_account, reject_contract
from raftos.state.domains.ledger.blocks import LedgerEntry
from raftos.state.domains.ledger.types import MAX_GROUP, Contract, GetContract, OpenAccount, Transfer
from raftos.state.limits import check_count
from raftos.state.tally import STATE_BYTES

State = Annotated[str, described("The contract's new state, as JSON.")]


class StoreContract(Command, frozen=True, tag="ledger.store_contract"):
    """Open an account that a script governs."""

    since: ClassVar[int] = LEDGER_SINCE
    internal: ClassVar[bool] = True

    account: Annotated[OpenAccount, described("The account.")]
    source: Annotated[str, described("The script.")]
    state: State

    def validate(self) -> None:
        self.account.validate()


class RecordCall(Command, frozen=True, tag="ledger.record_call"):
    """Post the payment and the payouts of one call, if the contract is still as the script saw it."""

    since: ClassVar[int] = LEDGER_SINCE
    internal: ClassVar[bool] = True

    call: Annotated[LedgerEntry, described("The entry that makes the call idempotent.")]
    version: Annotated[int, described("The version of the contract that the script read.")]
    state: State
    payment: Annotated[Transfer | None, described("The caller's transfer to the contract.")]
    payouts: Annotated[tuple[tuple[str, int], ...], described("Accounts and amounts.")]
    caller: Annotated[Origin, described("The caller.")]

    def validate(self) -> None:
        check_count("payouts", len(self.payouts), 0, MAX_GROUP)
        for credit, amount in self.payouts:
            Transfer(self.call.debit, credit, amount, "payout").validate()


def get_contract(db: sqlite3.Connection, query: GetContract) -> Contract:
    row = db.execute(
        "SELECT name, source, state, balance, last FROM ledger_contracts JOIN ledger_accounts USING (name) "
        "WHERE name = ?",
        (query.name,),
    ).fetchone()
    if row is None:
        raise NotFound(f"there is no contract {query.name}")
    return Contract(*row)


def store_contract(db: sqlite3.Connection, command: StoreContract, context: Context) -> Ok:
    opened = open_account(db, command.account, context, sha256(command.source.encode()).hexdigest())
    db.execute(
        "INSERT INTO ledger_contracts (name, source, state) VALUES (?, ?, ?)",
        (command.account.name, command.source, command.state),
    )
    context.counts[STATE_BYTES] += len((command.source + command.state).encode())
    return opened


def record_call(db: sqlite3.Connection, command: RecordCall, context: Context) -> Ok:
    """Write a contract call's payment, payouts and new state as one block."""
    block = records.BlockBuilder(db, context)
    call = command.call
    caller = caller_of(command.caller)
    if (receipt := records.repeated(db, call)) is not None:
        return Ok(receipt)
    contract = get_contract(db, GetContract(call.debit))
    if contract.version != command.version:
        raise Conflict(f"the contract {call.debit} changed during the call; retry")
    block.add(call)
    if command.payment is not None:
        payment = command.payment.entry(authorized_unit(db, block, caller, command.payment))
        if records.repeated(db, payment) is not None:
            raise Conflict("the id of the payment belongs to another call")
        block.add(payment)
    for credit, amount in command.payouts:
        reject_contract(block, credit)
        block.add(
            LedgerEntry(kind="payout", id="", debit=call.debit, credit=credit, amount=amount, unit=call.unit)
        )
    db.execute("UPDATE ledger_contracts SET state = ? WHERE name = ?", (command.state, call.debit))
    context.counts[STATE_BYTES] += len(command.state.encode()) - len(contract.state.encode())
    return Ok(block.commit())
