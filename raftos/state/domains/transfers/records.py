"""The rows of transfers. The table is in `state/migrations/level6.py`."""

from __future__ import annotations

import sqlite3

import msgspec

from raftos.state.command import Ok
from raftos.state.domains.transfers.types import KEPT_TRANSFERS, ListTransfers, Transfer, Transfers

_decode = msgspec.msgpack.Decoder(Transfer).decode
_PRUNE = (
    "DELETE FROM transfers WHERE ended IN (SELECT ended FROM transfers ORDER BY 1 DESC LIMIT -1 OFFSET ?)"
)


def list_transfers(db: sqlite3.Connection, query: ListTransfers) -> Transfers:
    rows = db.execute("SELECT record FROM transfers WHERE ? IN (0, id) ORDER BY id", (query.id,))
    return Transfers([_decode(blob) for (blob,) in rows])


def unfinished(db: sqlite3.Connection) -> list[Transfer]:
    rows = db.execute("SELECT record FROM transfers WHERE ended IS NULL ORDER BY id")
    return [_decode(blob) for (blob,) in rows]


def save(db: sqlite3.Connection, transfer: Transfer, revision: int) -> Ok:
    """Store a transfer, and delete the oldest ended ones. One without steps has ended at `revision`."""
    row = transfer.id, None if transfer.steps else revision, msgspec.msgpack.encode(transfer)
    db.execute("REPLACE INTO transfers (id, ended, record) VALUES (?, ?, ?)", row)
    db.execute(_PRUNE, (KEPT_TRANSFERS,))
    return Ok(transfer)


def interrupt_transfers(db: sqlite3.Connection) -> None:
    """Make a restored cluster abort its transfers. They may have gone on, so no copy is safe to delete."""
    for transfer in unfinished(db):
        save(db, msgspec.structs.replace(transfer, steps=["restored", "clean_up"], volumes=[]), 0)
    db.execute("UPDATE volumes SET state = 'ready' WHERE state = 'locked'")
