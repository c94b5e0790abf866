"""Decides who may read a retained version: those with a grant for the path at which it stopped being current.

A file's history moves with it, so the file's present path says nothing about who could read its past. Every
query and command that returns an old version asks `may_read`, besides checking the path that was requested.

| the version                    | belongs to                                      |
|--------------------------------|-------------------------------------------------|
| was replaced or deleted        | the path that `supersede` recorded              |
| was replaced below level 14    | the path that the history of moves gives for it |
| is the newest of its file      | the path where the file is now, or was deleted  |
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import NamedTuple

from msgspec import UNSET, UnsetType

from raftos.levels import MOVED_PAST_SINCE
from raftos.state.domains.files.gaps import replaced_at_ms
from raftos.state.domains.files.move_queries import path_before
from raftos.state.domains.files.moves import Moment
from raftos.state.domains.files.tree import ROOT
from raftos.state.tally import enabled_level

Readable = Callable[[str], bool] | None
"""Tests whether the caller may read a path; None if it may read all."""

_NOW = Moment(1 << 62, 0)
_RECORDED = "SELECT retired_path FROM file_versions WHERE file = ? AND version = ? AND retired_path NOT NULL"
_ENTRY = "SELECT parent, name FROM file_entries WHERE id = ?"
_DELETION = "SELECT path, ifnull(time_ms, 0), id FROM file_trash WHERE subject = ?"


class Location(NamedTuple):
    path: str
    until: Moment
    """When it was deleted there; the far future if it is still there."""

    @property
    def is_deleted(self) -> bool:
        return self.until != _NOW


def location_of(db: sqlite3.Connection, subject: int) -> Location | None:
    """Return where a file or folder is, or was deleted; None if it has left the trash."""
    path = ""
    while subject != ROOT:
        entry = db.execute(_ENTRY, (subject,)).fetchone()
        if entry is None:
            deletion = db.execute(_DELETION, (subject,)).fetchone()
            return Location(deletion[0] + path, Moment(*deletion[1:])) if deletion else None
        subject, name = entry
        path = f"/{name.removesuffix('/')}{path}"
    return Location(path or "/", _NOW)


def under(prefixes: tuple[str, ...] | UnsetType) -> Readable:
    """Return the test for the `readable` field of a command."""
    if prefixes is UNSET:
        return None
    return lambda path: f"{path}/".startswith(prefixes)


def may_read(
    db: sqlite3.Connection, file: int, version: int, readable: Readable, level: int | None = None
) -> bool:
    """Whether a caller may read a stored version. Commands must pass `context.level`."""
    if readable is None:
        return True
    path = _path_of_version(db, file, version, enabled_level(db) if level is None else level)
    return path is not None and readable(path)


def _path_of_version(db: sqlite3.Connection, file: int, version: int, level: int) -> str | None:
    if level >= MOVED_PAST_SINCE:
        recorded = db.execute(_RECORDED, (file, version)).fetchone()
        if recorded:
            return str(recorded[0])
    location = location_of(db, file)
    if location is None:
        return None
    replaced_ms = replaced_at_ms(db, file, version)
    if replaced_ms is None:
        return location.path
    return path_before(db, location.path, location.until, replaced_ms) or location.path
