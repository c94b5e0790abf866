"""Reads accounts, their history and the chain of blocks."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from itertools import groupby

from raftos.errors import InvalidInput
from raftos.state.command import MAX_ROWS
from raftos.state.domains.ledger import records
from raftos.state.domains.ledger.blocks import MOVING, Block, LedgerEntry
from raftos.state.domains.ledger.records import ENTRY_COLUMNS, POSITION_BITS, AccountRow
from raftos.state.domains.ledger.types import (
    Account,
    Accounts,
    Blocks,
    GetAccount,
    GetHead,
    GetHistory,
    LedgerHead,
    ListAccounts,
    ListBlocks,
    Posting,
    Postings,
)

_ACCOUNTS = """
SELECT * FROM ledger_accounts WHERE name >= max(?1, ?2) AND name != ?1 AND name < ?2 || '~'
ORDER BY name LIMIT ?3
"""
_POSTING = f"""
SELECT iif(debit = ?2, debit_previous, credit_previous), iif(debit = ?2, debit_balance, credit_balance),
    time_ms, {ENTRY_COLUMNS}
FROM ledger_entries WHERE number = ?1 AND ?2 IN (debit, credit)
"""  # noqa: S608 - constant text
_ENTRIES = f"""
SELECT number >> 7, time_ms, hash, {ENTRY_COLUMNS} FROM ledger_entries WHERE number >= ?
ORDER BY number LIMIT ?
"""  # noqa: S608 - constant text


def get_account(db: sqlite3.Connection, query: GetAccount) -> Account:
    return records.load(db, query.name).shown()


def list_accounts(db: sqlite3.Connection, query: ListAccounts, prefixes: Sequence[str] = ("",)) -> Accounts:
    """List the accounts whose names start with one of the sorted, disjoint `prefixes`."""
    items: list[Account] = []
    for prefix in prefixes:
        rows = db.execute(_ACCOUNTS, (query.after, prefix, query.limit - len(items)))
        items += [AccountRow(*row).shown() for row in rows]
    return Accounts(items)


def get_history(db: sqlite3.Connection, query: GetHistory) -> Postings:
    number = query.cursor or records.load(db, query.name).last
    items: list[Posting] = []
    while number and len(items) < query.limit:
        row = db.execute(_POSTING, (number, query.name)).fetchone()
        if row is None:
            raise InvalidInput("the cursor is not from this account's history")
        previous, balance, time_ms, *columns = row
        entry = LedgerEntry(*columns)
        change = (
            0 if entry.kind not in MOVING else -entry.amount if entry.debit == query.name else entry.amount
        )
        items.append(Posting(number >> POSITION_BITS, time_ms, entry, change, balance))
        number = previous
    return Postings(items, number or None)


def get_head(db: sqlite3.Connection, _query: GetHead) -> LedgerHead:
    return LedgerHead(*records.head(db))


def list_blocks(db: sqlite3.Connection, query: ListBlocks) -> Blocks:
    rows = db.execute(_ENTRIES, (query.after + 1 << POSITION_BITS, MAX_ROWS + 1)).fetchall()
    blocks = [
        Block(height, time_ms, [LedgerEntry(*row[3:]) for row in group], digest.hex())
        for (height, time_ms, digest), group in groupby(rows, lambda row: row[:3])
    ]
    return Blocks(blocks[:-1] if len(rows) > MAX_ROWS else blocks)  # The last one may be incomplete.
