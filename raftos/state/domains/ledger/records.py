"""Builds a block in memory and then writes it, so that a rejection leaves nothing behind.

An entry's number is `height << 7 | position`. Each row links to the previous entry of both its accounts, so
an account's history needs no index.
"""

from __future__ import annotations

import sqlite3
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import astuple

from raftos.errors import Conflict, InvalidInput, LimitReached, NotFound
from raftos.state.domain import Context
from raftos.state.domains.ledger.blocks import GENESIS, MOVING, LedgerEntry, block_hash
from raftos.state.domains.ledger.types import ENTRIES, Account, AccountChanged, Receipt
from raftos.state.limits import MAX_INTEGER, shown
from raftos.state.tally import STATE_BYTES

POSITION_BITS = 7
ENTRY_BYTES = 256
"""The fixed size charged to `state.bytes` for a ledger entry, besides its id, memo and proof."""
ENTRY_COLUMNS = "kind, id, debit, credit, amount, unit, memo, timeout_ms, proof"

_HEAD = "SELECT number >> 7, hash FROM ledger_entries ORDER BY number DESC LIMIT 1"
_BY_ID = f"""
SELECT number >> 7, hash, {ENTRY_COLUMNS} FROM ledger_entries WHERE debit = ? AND id = ? ORDER BY number
"""  # noqa: S608 - constant text
_INSERT = """
INSERT INTO ledger_entries (
    number, kind, id, debit, credit, amount, unit, memo, timeout_ms, proof,
    debit_previous, debit_balance, credit_previous, credit_balance, time_ms, hash
) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
"""
_UPDATE = "UPDATE ledger_accounts SET balance = ?, held = ?, last = ? WHERE name = ?"


class AccountRow(msgspec.Struct, gc=False):
    """A row of `ledger_accounts`."""

    name: str
    unit: str
    principal: str
    principal_number: int | None
    floor: int
    key: str | None
    contract: str | None
    anchor: str = ""
    balance: int = 0
    held: int = 0
    accrued: int = 0
    last: int = 0
    """The number of its latest entry."""

    @property
    def available(self) -> int:
        return max(-MAX_INTEGER, min(MAX_INTEGER, self.balance - self.held - self.accrued - self.floor))

    def shown(self) -> Account:
        """Return the account as clients see it."""
        return Account(*(getattr(self, field) for field in Account.__struct_fields__))


def load(db: sqlite3.Connection, name: str) -> AccountRow:
    """Read an account's row. Raises NotFound."""
    row = db.execute("SELECT * FROM ledger_accounts WHERE name = ?", (name,)).fetchone()
    if row is None:
        raise NotFound(f"there is no account {shown(name)}; `raftos ledger account ls` lists them")
    return AccountRow(*row)


def head(db: sqlite3.Connection) -> tuple[int, str]:
    """Return the height and the hash of the latest block."""
    row = db.execute(_HEAD).fetchone()
    if row is None:
        return 0, GENESIS
    height, digest = row
    return height, digest.hex()


class WrittenEntry(NamedTuple):
    """An entry of the ledger, and the receipt of its block."""

    entry: LedgerEntry
    receipt: Receipt


def entries_with_id(db: sqlite3.Connection, debit: str, entry_id: str) -> list[WrittenEntry]:
    """Return the entry with an id; for a hold, also the one that ended it."""
    rows = db.execute(_BY_ID, (debit, entry_id))
    return [
        WrittenEntry(LedgerEntry(*columns), Receipt(height, digest.hex(), repeated=True))
        for height, digest, *columns in rows
    ]


def repeated(db: sqlite3.Connection, entry: LedgerEntry) -> Receipt | None:
    """Return the receipt of an entry that was written before.

    Raises Conflict if its id has other contents.
    """
    found = entries_with_id(db, entry.debit, entry.id)
    if not found:
        return None
    written, receipt = found[0]
    if written != entry:
        raise Conflict(
            f"{entry.debit} used the id {shown(entry.id)} with other contents in block {receipt.height}"
        )
    return receipt


class BlockBuilder:
    """The next block. Only `commit` writes; the other methods raise a RaftosError to reject it."""

    def __init__(self, db: sqlite3.Connection, context: Context) -> None:
        self._db = db
        self._context = context
        height, self._previous = head(db)
        self._height = height + 1
        self.accounts: dict[str, AccountRow] = {}
        self._entries: list[LedgerEntry] = []
        self._rows: list[tuple[Any, ...]] = []

    def account(self, name: str) -> AccountRow:
        """Return an account as this block has changed it so far. Raises NotFound."""
        if (account := self.accounts.get(name)) is None:
            account = self.accounts[name] = load(self._db, name)
        return account

    def add(self, entry: LedgerEntry) -> None:
        """Validate an entry, add it to the block, and update its accounts in memory."""
        debit = self.account(entry.debit)
        credit = self.account(entry.credit)
        amount = entry.amount
        context = self._context
        kind = entry.kind
        if debit.unit != credit.unit:
            raise InvalidInput(f"{debit.name} counts {debit.unit}, and {credit.name} counts {credit.unit}")
        if kind not in {"settle", "release", "charge"} and context.counts[ENTRIES] >= context.most[ENTRIES]:
            raise LimitReached(f"the quota `{ENTRIES}` of {context.most[ENTRIES]} is reached")
        if kind in {"transfer", "hold", "payout"} and amount > debit.available:
            raise Conflict(
                f"insufficient funds: {debit.name} has {debit.available} {debit.unit} available, not {amount}"
            )
        if kind in MOVING:
            debit.balance -= amount
            credit.balance += amount
        elif kind == "hold":
            debit.held += amount
        if max(credit.balance, -debit.balance, debit.held) > MAX_INTEGER:
            raise InvalidInput(f"a balance would exceed the limit of {MAX_INTEGER}")
        number = self._height << POSITION_BITS | len(self._rows)
        self._entries.append(entry)
        self._rows.append((number, *astuple(entry), debit.last, debit.balance, credit.last, credit.balance))
        debit.last = credit.last = number

    def commit(self) -> Receipt:
        """Write the block and the changed accounts, and return its receipt."""
        context = self._context
        time_ms = context.wall_of(context.time_ms)
        digest = block_hash(self._previous, self._height, time_ms, self._entries)
        for entry, row in zip(self._entries, self._rows, strict=True):
            context.run(_INSERT, (*row, time_ms, bytes.fromhex(digest)))
            context.counts[STATE_BYTES] += ENTRY_BYTES + len(f"{entry.id}{entry.memo}{entry.proof}".encode())
        context.counts[ENTRIES] += len(self._rows)
        for account in self.accounts.values():
            context.run(_UPDATE, (account.balance, account.held, account.last, account.name))
            context.emit(AccountChanged(account.name))
        return Receipt(self._height, digest)


def owned_by(db: sqlite3.Connection, principal: str) -> list[tuple[str, int]]:
    """Return the account names of every holder of a principal's name, each with that holder's number."""
    owned = "SELECT name, principal_number FROM ledger_accounts WHERE principal = ? ORDER BY name"
    return db.execute(owned, (principal,)).fetchall()
