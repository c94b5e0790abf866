"""Stores and reads the attributes of files and folders."""

from __future__ import annotations

import sqlite3

from raftos.levels import FILE_ATTRIBUTES_SINCE, INODES_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context
from raftos.state.domains.files.apply import decode_headers, encode_headers
from raftos.state.domains.files.attribute_types import Attributes, AttributesChanged, SetAttributes
from raftos.state.domains.files.conditions import is_expected
from raftos.state.domains.files.retention import current
from raftos.state.domains.files.tree import find, missing
from raftos.state.limits import shown
from raftos.state.tally import STATE_BYTES, enabled_level

_FILE = "SELECT version, headers FROM file_versions WHERE file = ? ORDER BY version DESC LIMIT 1"
_SET_FILE = "UPDATE file_versions SET headers = ? WHERE file = ? AND version = ?"
_FOLDER = "SELECT mode, mtime_ns FROM file_folders WHERE id = ?"
_SET_FOLDER = "UPDATE file_folders SET mode = ifnull(?, mode), mtime_ns = ifnull(?, mtime_ns) WHERE id = ?"


def apply_set_attributes(db: sqlite3.Connection, command: SetAttributes, context: Context) -> Result:
    spot = find(db, command.path)
    if not spot.exists:
        return missing(command.path)
    version, content, _ = (0, 0, 0) if spot.file is None else current(db, spot.file)
    if not is_expected(command.version, version, content):
        return Rejected("conflict", f"{shown(command.path)} is at version {version}, not {command.version}")
    if context.level >= INODES_SINCE:
        context.emit(AttributesChanged(command.path))
        if spot.folder is not None and command.mtime_ns is not None:
            db.execute("UPDATE file_folders SET changed_us = NULL WHERE id = ?", (spot.folder.number,))
    if spot.folder is not None:
        db.execute(_SET_FOLDER, (command.mode, command.mtime_ns, spot.folder.number))
        return Ok(Attributes(*db.execute(_FOLDER, (spot.folder.number,)).fetchone()))
    assert spot.file is not None
    headers = set_headers(db, spot.file, Attributes(command.mode, command.mtime_ns).headers(), context)
    return Ok(Attributes.from_headers(headers))


def set_headers(db: sqlite3.Connection, file: int, given: dict[str, str], context: Context) -> dict[str, str]:
    """Update the headers of a file's newest version, and return them all."""
    version, before = db.execute(_FILE, (file,)).fetchone()
    headers = decode_headers(before) | given
    after = encode_headers(headers)
    db.execute(_SET_FILE, (after, file, version))
    context.counts[STATE_BYTES] += len(after) - len(before)
    return headers


def folder_attributes(db: sqlite3.Connection, folder: int) -> Attributes | None:
    """Return a folder's mode and modification time, or None if it has neither."""
    if enabled_level(db) < FILE_ATTRIBUTES_SINCE:
        return None
    row = db.execute(_FOLDER, (folder,)).fetchone()
    return None if row == (None, None) else Attributes(*row)
