"""Applies the commands that register storage nodes and choose each placement group's replica nodes."""

from __future__ import annotations

import sqlite3

import msgspec

from raftos.state.command import Ok, Result
from raftos.state.domain import Context
from raftos.state.domains.files.chunk_types import (
    Enroll,
    GroupsPlaced,
    Keeper,
    Keepers,
    Place,
    Placed,
    Stores,
    Withdraw,
)

_STORES = "SELECT member, zone, capacity_bytes, leaving FROM file_stores ORDER BY member"
_ENROLL = "REPLACE INTO file_stores (member, zone, capacity_bytes, leaving) VALUES (?, ?, ?, ?)"
_WITHDRAW = "DELETE FROM file_stores WHERE member = ?"
_SEEN = "SELECT revision FROM file_groups WHERE number = ?"
_PLACE = "REPLACE INTO file_groups (number, holders, former, revision) VALUES (?, ?, ?, ?)"

encode = msgspec.msgpack.Encoder().encode
decode_members = msgspec.msgpack.Decoder(tuple[str, ...]).decode


def list_stores(db: sqlite3.Connection, _query: Stores) -> Keepers:
    return Keepers(
        [Keeper(member, zone, size, bool(leaving)) for member, zone, size, leaving in db.execute(_STORES)]
    )


def apply_enroll(db: sqlite3.Connection, command: Enroll, _context: Context) -> Result:
    """Create or replace the record of a member's chunk store."""
    db.execute(_ENROLL, (command.member, command.zone, command.capacity_bytes, command.leaving))
    return Ok(Keeper(command.member, command.zone, command.capacity_bytes, command.leaving))


def apply_withdraw(db: sqlite3.Connection, command: Withdraw, _context: Context) -> Result:
    """Delete the record of a member's chunk store, and return the remaining stores."""
    db.execute(_WITHDRAW, (command.member,))
    return Ok(list_stores(db, Stores()))


def apply_place(db: sqlite3.Connection, command: Place, context: Context) -> Result:
    """Set the replica nodes of the placement groups that have not changed since the plan."""
    changed = []
    for group, revision, holders, former in map(msgspec.structs.astuple, command.items):
        (seen,) = db.execute(_SEEN, (group,)).fetchone() or (0,)
        if seen == revision:
            db.execute(_PLACE, (group, encode(holders), encode(former), context.revision))
            changed.append(group)
    if changed:
        context.emit(GroupsPlaced(changed))
    return Ok(Placed(changed))
