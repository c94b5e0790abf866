"""Permanent deletion of one file version, for `fsck --drop-lost`.

A file's newest version is never removed: a deletion marker is added first, so numbering continues and the
other versions stay readable.
"""

from __future__ import annotations

import sqlite3

from raftos.levels import DROP_PURGES_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context
from raftos.state.domains.files.apply import trash_file
from raftos.state.domains.files.empty_folders import prune
from raftos.state.domains.files.gaps import record_gap
from raftos.state.domains.files.retention import FOLDER, current, drop_version, find_version
from raftos.state.domains.files.spec import OLD_BYTES
from raftos.state.domains.files.tree import Spot, find, rules_of
from raftos.state.domains.files.types import Drop, FileRemoved, Removed
from raftos.state.limits import shown

_TREE = "SELECT path, subject FROM file_trash WHERE id = ? AND kind = ?"


def apply_drop(db: sqlite3.Connection, command: Drop, context: Context) -> Result:
    """Delete one version permanently. If it is the newest, the file moves to the trash first."""
    found = find_version(db, command.file, command.version)
    if found is None or not found.content:
        return Rejected("not_found", f"{shown(command.path)} has no contents of version {command.version}")
    is_newest = current(db, command.file).version == command.version
    if is_newest:
        live = find(db, command.path)
        spot = _in_deleted_folder(db, command) if command.deletion else live
        if spot is None or spot.file != command.file:
            return Rejected("conflict", f"{shown(command.path)} was moved since the check; run fsck again")
        if command.deletion:
            keep_ms = rules_of([*live.chain, *spot.chain]).keep_ms
            # A negative number sorts first, so `restore` still prefers what a user deleted at this path.
            size_bytes = trash_file(db, spot, command.author, context, keep_ms, -context.revision)
            context.counts[OLD_BYTES] -= size_bytes  # Already counted when the folder was deleted.
        else:
            trash_file(db, spot, command.author, context)
            context.emit(FileRemoved(command.path, "file"))
        prune(db, spot.chain, context)
    record_gap(db, command.file, command.version, command.version, context)
    drop_version(db, command.file, found, context, is_purged=context.level >= DROP_PURGES_SINCE)
    return Ok(Removed(command.path, int(is_newest), found.size_bytes))


def _in_deleted_folder(db: sqlite3.Connection, command: Drop) -> Spot | None:
    """Resolve the command's path inside the deleted folder that it names; None if it is not there."""
    row = db.execute(_TREE, (command.deletion, FOLDER)).fetchone()
    if row is None:
        return None
    path, folder = row
    if not command.path.startswith(f"{path}/"):
        return None
    return find(db, command.path.removeprefix(path), folder)._replace(path=command.path)
