"""The invariants of the ledger, and `DOMAIN`. The tables are in `state/migrations/level4.py`."""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Iterator

from raftos.levels import LEDGER_SINCE
from raftos.state.domain import Domain, rejecting
from raftos.state.domains.ledger import apply, contracts, queries, types
from raftos.state.domains.ledger.contracts import RecordCall, StoreContract
from raftos.state.domains.ledger.records import ENTRY_BYTES
from raftos.state.domains.ledger.types import ACCOUNTS, ENTRIES, OpenAccount, PlaceHold, PostTransfers
from raftos.state.tally import Tally

_BYTES = """
SELECT (SELECT total(? + length(CAST(id || memo || proof AS BLOB))) FROM ledger_entries)
    + (SELECT total(length(CAST(source || state AS BLOB))) FROM ledger_contracts)
"""
_INCONSISTENT = """
SELECT name FROM ledger_accounts
WHERE held != (SELECT ifnull(sum(amount), 0) FROM ledger_holds WHERE debit = name) OR balance IS NOT
    (SELECT iif(debit = name, debit_balance, credit_balance) FROM ledger_entries WHERE number = last)
"""


def kept_bytes(db: sqlite3.Connection) -> int:
    """Compute how much the ledger's entries and contracts count towards `state.bytes`."""
    return int(db.execute(_BYTES, (ENTRY_BYTES,)).fetchone()[0])


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each unit that does not sum to 0, and each account that its entries contradict."""
    sums: Counter[str] = Counter()
    for unit, balance in db.execute("SELECT unit, balance FROM ledger_accounts"):
        sums[unit] += balance
    yield from (f"the balances in {unit} sum to {total}" for unit, total in sums.items() if total)
    yield from (f"the account {name} disagrees with its entries" for (name,) in db.execute(_INCONSISTENT))


DOMAIN = Domain(
    name="ledger",
    since=LEDGER_SINCE,
    commands={
        OpenAccount: rejecting(apply.open_account),
        types.ChownAccount: rejecting(apply.chown_account),
        PostTransfers: rejecting(apply.post_transfers),
        PlaceHold: rejecting(apply.place_hold),
        types.SettleHold: rejecting(apply.end_hold),
        types.ReleaseHold: rejecting(apply.end_hold),
        types.ExpireHold: rejecting(apply.end_hold),
        StoreContract: rejecting(contracts.store_contract),
        RecordCall: rejecting(contracts.record_call),
    },
    queries={
        types.GetAccount: queries.get_account,
        types.ListAccounts: queries.list_accounts,
        types.GetHistory: queries.get_history,
        types.GetHead: queries.get_head,
        types.ListBlocks: queries.list_blocks,
        types.GetContract: contracts.get_contract,
    },
    answers={**types.ANSWERS, StoreContract: types.Account, RecordCall: types.Receipt},
    events=(types.AccountChanged,),
    tallies={
        ACCOUNTS: Tally(types.MAX_ACCOUNTS, LEDGER_SINCE),
        ENTRIES: Tally(types.MAX_ENTRIES, LEDGER_SINCE),
    },
    kept_bytes=kept_bytes,
    grows=dict.fromkeys((OpenAccount, PostTransfers, PlaceHold, StoreContract, RecordCall), lambda _: True),
    due=apply.due,
    check=check,
)
