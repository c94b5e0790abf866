"""Applies the commands for accounts, transfers and holds.

These functions raise a RaftosError to reject a command, always before they write. `rejecting` turns it
into a result.
Signatures were verified before the log, so only their key and anchor are compared here.
"""

from __future__ import annotations

import sqlite3

import msgspec
from msgspec.structs import astuple, replace

from raftos.errors import Conflict, Denied, LimitReached, NotFound
from raftos.levels import ENDED_HOLDS_SINCE, SAME_REQUEST_SINCE
from raftos.state.command import Command, Ok
from raftos.state.domain import Context
from raftos.state.domains.access import Origin, OriginField, principals
from raftos.state.domains.ledger import records
from raftos.state.domains.ledger.blocks import LedgerEntry
from raftos.state.domains.ledger.records import AccountRow, BlockBuilder
from raftos.state.domains.ledger.types import (
    ACCOUNTS,
    ChownAccount,
    ExpireHold,
    HoldReceipt,
    OpenAccount,
    PlaceHold,
    PostTransfers,
    ReleaseHold,
    SettleHold,
    Transfer,
)
from raftos.state.limits import shown

EXPIRED_PER_ROUND = 500

_EXPIRY = "SELECT expires_ms FROM ledger_holds WHERE debit = ? AND id = ?"
_DUE = "SELECT debit, id FROM ledger_holds WHERE expires_ms <= ? ORDER BY expires_ms LIMIT ?"
_INSERT_ACCOUNT = """
INSERT INTO ledger_accounts
    (name, unit, principal, principal_number, floor, key, contract, anchor, balance, held, accrued, last)
VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
"""
_CHOWN = "UPDATE ledger_accounts SET principal = ?, principal_number = ? WHERE name = ?"


def caller_of(origin: OriginField) -> Origin:
    """Return the caller of a command. Raises Denied unless it used a login's own token."""
    if origin is msgspec.UNSET or origin.delegate:
        raise Denied("a JWT or task credential cannot change the ledger; use a login's own token")
    return origin


def _owns(db: sqlite3.Connection, caller: Origin, account: AccountRow) -> bool:
    return account.principal == caller.principal and account.principal_number == principals.number_of(
        db, caller.principal
    )


def open_account(
    db: sqlite3.Connection, command: OpenAccount, context: Context, contract: str | None = None
) -> Ok:
    caller = caller_of(command.origin)
    if (command.floor < 0 or command.principal) and principals.role_of(db, caller) != "admin":
        raise Denied("a negative floor, or an account for another owner, needs the role admin")
    owner = principals.named(db, command.principal or caller.principal)
    if db.execute("SELECT 1 FROM ledger_accounts WHERE name = ?", (command.name,)).fetchone():
        raise Conflict(f"the account {command.name} exists")
    if context.counts[ACCOUNTS] >= context.most[ACCOUNTS]:
        raise LimitReached(f"the quota `{ACCOUNTS}` of {context.most[ACCOUNTS]} is reached")
    block = BlockBuilder(db, context)
    name = command.name
    account = AccountRow(
        name=name,
        unit=command.unit,
        principal=owner.principal,
        principal_number=None,
        floor=command.floor,
        key=command.key,
        contract=contract,
    )
    block.accounts[name] = account
    proof = f"contract:{contract}" if contract else command.key or ""
    block.add(
        LedgerEntry(
            kind="open",
            id="",
            debit=name,
            credit=name,
            amount=command.floor,
            unit=command.unit,
            memo=owner.principal,
            proof=proof,
        )
    )
    account.anchor = block.commit().hash
    account.principal_number = principals.bind(db, owner, context).number
    db.execute(
        _INSERT_ACCOUNT,
        astuple(account),
    )
    context.counts[ACCOUNTS] += 1
    return Ok(account.shown())


def chown_account(db: sqlite3.Connection, command: ChownAccount, context: Context) -> Ok:
    block = BlockBuilder(db, context)
    owner = principals.named(db, command.principal)
    name = command.name
    block.add(
        LedgerEntry(
            kind="owner",
            id="",
            debit=name,
            credit=name,
            amount=0,
            unit=block.account(name).unit,
            memo=owner.principal,
        )
    )
    block.commit()
    db.execute(_CHOWN, (owner.principal, principals.bind(db, owner, context).number, name))
    return Ok(records.load(db, name).shown())


def authorized_unit(db: sqlite3.Connection, block: BlockBuilder, caller: Origin, transfer: Transfer) -> str:
    """Check that the caller may make a transfer, and return its unit. Raises Denied, NotFound."""
    account = block.account(transfer.debit)
    signature = transfer.signature
    if account.contract:
        raise Denied(f"only its contract can debit {account.name}; use `raftos ledger contract call`")
    if not _owns(db, caller, account):
        if account.principal == caller.principal:
            raise Denied(f"{account.name} belongs to a removed user of your name; an admin can transfer it")
        raise Denied(f"only its owner, {account.principal}, can debit {account.name}")
    if signature is None:
        if account.key:
            raise Denied(f"a debit of {account.name} must be signed; give its wallet with --wallet")
    elif (signature.key, signature.anchor) != (account.key, account.anchor):
        raise Denied(f"the signature is not from the wallet of {account.name}")
    return account.unit


def reject_contract(block: BlockBuilder, credit: str) -> None:
    """Raise Denied if the credited account is a contract, which only a call can pay."""
    if block.account(credit).contract:
        raise Denied(f"{credit} is a contract; pay it with `raftos ledger contract call --pay`")


def post_transfers(db: sqlite3.Connection, command: PostTransfers, context: Context) -> Ok:
    block = BlockBuilder(db, context)
    caller = caller_of(command.origin)
    entries = [each.entry(authorized_unit(db, block, caller, each)) for each in command.transfers]
    earlier = {records.repeated(db, entry) for entry in entries}
    if len(earlier) > 1:
        raise Conflict("some ids of this group were used in another group; nothing was transferred")
    if (receipt := earlier.pop()) is not None:
        return Ok(receipt)
    for entry in entries:
        reject_contract(block, entry.credit)
        block.add(entry)
    return Ok(block.commit())


def place_hold(db: sqlite3.Connection, command: PlaceHold, context: Context) -> Ok:
    block = BlockBuilder(db, context)
    transfer = command.transfer
    entry = transfer.entry(
        authorized_unit(db, block, caller_of(command.origin), transfer), command.timeout_ms
    )
    if (receipt := records.repeated(db, entry)) is not None:
        (expires_ms,) = db.execute(_EXPIRY, (entry.debit, entry.id)).fetchone() or (0,)
        if context.level >= ENDED_HOLDS_SINCE and expires_ms <= context.time_ms:
            if context.level >= SAME_REQUEST_SINCE and not _is_settled(db, entry):
                raise Conflict(
                    f"the hold {shown(entry.id)} was released or timed out; nothing is reserved, "
                    "so hold the amount with another id"
                )
            return Ok(HoldReceipt(receipt.height, receipt.hash, repeated=True, ended=True))
        return Ok(receipt)
    reject_contract(block, entry.credit)
    block.add(entry)
    row = (entry.debit, entry.id, entry.amount, context.time_ms + command.timeout_ms)
    db.execute("INSERT INTO ledger_holds (debit, id, amount, expires_ms) VALUES (?, ?, ?, ?)", row)
    return Ok(block.commit())


def _is_settled(db: sqlite3.Connection, hold: LedgerEntry) -> bool:
    return any(each.entry.kind == "settle" for each in records.entries_with_id(db, hold.debit, hold.id))


def end_hold(db: sqlite3.Connection, command: SettleHold | ReleaseHold | ExpireHold, context: Context) -> Ok:
    """Settle, release or expire a hold. A repeated command gets the first receipt."""
    block = BlockBuilder(db, context)
    key = (command.debit, command.id)
    found = records.entries_with_id(db, *key)
    if not found or (hold := found[0].entry).kind != "hold":
        raise NotFound(f"{command.debit} has no hold {shown(command.id)}")
    entry = replace(hold, kind="release", timeout_ms=0, proof="")
    if not isinstance(command, ExpireHold):
        caller = caller_of(command.origin)
        if not any(_owns(db, caller, block.account(name)) for name in (hold.debit, hold.credit)):
            raise Denied("only the owners of its two accounts can settle or release a hold")
    if isinstance(command, SettleHold):
        entry = replace(entry, kind="settle", amount=command.amount or hold.amount)
    for ending, receipt in found[1:]:
        if ending == entry:
            return Ok(receipt)
        outcome = f"settled for {ending.amount}" if ending.kind == "settle" else "released or timed out"
        raise Conflict(f"the hold {shown(hold.id)} was {outcome} in block {receipt.height}")
    if entry.amount > hold.amount:
        raise Conflict(f"the hold {shown(hold.id)} is for only {hold.amount} {hold.unit}")
    if entry.kind == "settle" and db.execute(_EXPIRY, key).fetchone()[0] <= context.time_ms:
        raise Conflict(f"the hold {shown(hold.id)} has timed out")
    block.account(hold.debit).held -= hold.amount
    block.add(entry)
    db.execute("DELETE FROM ledger_holds WHERE debit = ? AND id = ?", key)
    return Ok(block.commit())


def due(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    """Return the commands that release the holds that have timed out."""
    return [ExpireHold(*row) for row in db.execute(_DUE, (now_ms, EXPIRED_PER_ROUND))]
