"""The invariants of inodes, and their registration with the state machine."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.levels import INODES_SINCE
from raftos.state.domain import Domain, rejecting
from raftos.state.domains.files import AttributesChanged
from raftos.state.domains.files.queries import in_one_transaction
from raftos.state.domains.inodes import apply, locks, queries, types


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each duplicate inode number and each pair of conflicting locks."""
    for (number,) in db.execute("SELECT ifnull(inode, id) FROM file_entries GROUP BY 1 HAVING count(*) > 1"):
        yield f"several entries have the inode number {number}"
    yield from locks.check(db)


DOMAIN = Domain(
    name="inodes",
    since=INODES_SINCE,
    commands={
        types.ChangeInode: rejecting(apply.apply_change),
        types.CreateFolder: rejecting(apply.apply_mkdir),
        types.RestoreFolder: rejecting(apply.apply_restore_folder),
        types.SaveInode: rejecting(apply.apply_save),
        types.UnlinkInode: rejecting(apply.apply_unlink),
        types.RenameInode: rejecting(apply.apply_rename),
        types.LockInode: rejecting(locks.apply_lock_inode),
    },
    queries={
        types.LookupInode: in_one_transaction(queries.lookup),
        types.ListInodes: in_one_transaction(queries.list_inodes),
        types.OpenContent: in_one_transaction(queries.open_content),
        types.GetLayout: in_one_transaction(queries.layout),
    },
    answers=types.ANSWERS,
    events=(AttributesChanged,),
    kept_bytes=locks.kept_bytes,
    grows={
        each: lambda _: True
        for each in (types.ChangeInode, types.CreateFolder, types.RestoreFolder, types.SaveInode)
    }
    | {types.LockInode: lambda command: bool(command.ranges)},
    check=check,
)
