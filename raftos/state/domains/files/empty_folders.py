"""Deletes empty folders, and gives the ancestors of a restored path their attributes again.

A sync or a mount deletes a folder after its files. The trash retains its settings, or the files of a private
folder would return in a readable one. Such an entry has a kind of its own, which `files.restore` ignores.
"""

from __future__ import annotations

import sqlite3

from raftos.levels import RESTORE_AT_SINCE
from raftos.state.domain import Context
from raftos.state.domains.files.bucket_retention import retention_ms
from raftos.state.domains.files.retention import EMPTY_FOLDER, FILE, add_to_trash
from raftos.state.domains.files.spec import parts_of
from raftos.state.domains.files.tree import (
    Folder,
    Spot,
    drop_folder,
    find,
    is_empty,
    path_of,
    unlink,
)

MAX_DELETIONS = 10
"""The number of a path's latest deletions that are searched for a folder's attributes."""

_TRASH_IDS = -(1 << 53)
"""Added to a folder's id, this gives a trash id below those of all other kinds."""
_UP = "SELECT parent, name FROM file_folders WHERE id = ?"
_IS_EXPLICIT = "SELECT 1 FROM file_folders WHERE id = ? AND (lasting OR mode IS NOT NULL)"
_DELETED = """
SELECT ifnull(time_ms, 0), subject
FROM (SELECT * FROM file_trash WHERE path = ? ORDER BY id DESC LIMIT ?) WHERE kind <> ?
"""
_CHILD = "SELECT id FROM file_entries WHERE parent = ? AND name = ?"
_ATTRIBUTES = "SELECT mode, uid, gid FROM file_folders WHERE id = ? AND coalesce(mode, uid, gid) IS NOT NULL"
_SET_ATTRIBUTES = "UPDATE file_folders SET mode = ?, uid = ?, gid = ? WHERE id = ?"


def delete_empty_folder(
    db: sqlite3.Connection, chain: list[Folder], context: Context, *, by_s3: bool = False
) -> None:
    """Delete the last folder of `chain`, which is already unlinked."""
    folder = chain[-1].number
    if context.level >= RESTORE_AT_SINCE and db.execute(_IS_EXPLICIT, (folder,)).fetchone():
        keep_ms = retention_ms(db, chain, context, by_s3=by_s3)
        add_to_trash(db, path_of(db, folder), EMPTY_FOLDER, folder, keep_ms, context, _TRASH_IDS + folder)
    else:
        drop_folder(db, folder, context)


def prune(db: sqlite3.Connection, chain: list[Folder], context: Context) -> None:
    """Delete the implicitly created folders of `chain` that are now empty, deepest first."""
    while len(chain) > 1 and not chain[-1].lasting and is_empty(db, chain[-1].number):
        parent, name = db.execute(_UP, (chain[-1].number,)).fetchone()
        unlink(db, parent, f"{name}/", context)
        delete_empty_folder(db, chain, context)
        chain = chain[:-1]


def restore_ancestors(db: sqlite3.Connection, target: Spot, context: Context) -> None:
    """After a restore to `target`, give the ancestors that it lacked their last mode and owner."""
    if context.level < RESTORE_AT_SINCE or not target.missing:
        return
    chain = find(db, target.path).chain
    path = ""
    deleted: list[tuple[int, int]] = []
    for depth, name in enumerate(parts_of(target.path)[:-1], 1):
        path += f"/{name}"
        inside = [
            (time_ms, child)
            for time_ms, parent in deleted
            for (child,) in db.execute(_CHILD, (parent, f"{name}/"))
        ]
        direct = db.execute(_DELETED, (path, MAX_DELETIONS, FILE)).fetchall()
        deleted = sorted(inside + direct, reverse=True)[:MAX_DELETIONS]
        if depth >= len(target.chain):
            found = [row for _, folder in deleted for row in db.execute(_ATTRIBUTES, (folder,))]
            if found:
                db.execute(_SET_ATTRIBUTES, (*found[0], chain[depth].number))
