"""Reads inodes from the tables of the file namespace.

An entry's inode number is its `inode` column, or else the id of its file or folder. A file's id belongs to
its history, which a later file at the same path continues.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from typing import Any

from raftos.state.clock import wall_of
from raftos.state.domains.files import MAX_MTIME_NS, Attributes, is_link
from raftos.state.domains.files.apply import decode_headers
from raftos.state.domains.files.past import location_of
from raftos.state.domains.files.tree import Spot
from raftos.state.domains.inodes.types import MAX_OWNER, Inode

_SELECT = f"""
SELECT e.name, ifnull(e.inode, e.id), {wall_of("ifnull(time_ms, made_ms)")}, changed_us, mtime_ns, mode,
    uid, gid, c.bytes, version, content, lower(hex(sha256)), headers
FROM {{}} AS e LEFT JOIN file_folders AS f ON f.id = e.id
LEFT JOIN file_versions AS v ON v.file = e.id
    AND version = (SELECT max(version) FROM file_versions WHERE file = e.id)
LEFT JOIN file_contents AS c ON c.id = v.content {{}}
"""  # noqa: S608 - constants only
_PAGE = _SELECT.format("file_entries", "WHERE e.parent = ? AND e.name > ? ORDER BY e.name")
_FILE = _SELECT.format("file_entries", "WHERE e.parent = ? AND e.name = ?")
_FOLDER = _SELECT.format("(SELECT '' AS name, ? AS id, NULL AS inode)", "")
_BY_NUMBER = """
SELECT id FROM file_entries WHERE inode = ?1
UNION ALL SELECT id FROM file_entries WHERE id = ?1 AND inode IS NULL
"""


def _inode(row: tuple[Any, ...]) -> Inode:
    """Convert a row of `_SELECT` to an inode."""
    _, number, wall_ms, changed_us, mtime_ns, mode, uid, gid, size_bytes, version, content, sha256, blob = row
    if version is None:
        mtime_ns = mtime_ns if changed_us is None else changed_us * 1000
        return Inode(
            number=number, kind="folder", mtime_ns=_time_ns(mtime_ns, wall_ms), mode=mode, uid=uid, gid=gid
        )
    headers = decode_headers(blob)
    stored = Attributes.from_headers(headers)
    return Inode(
        number=number,
        kind="link" if is_link(headers, size_bytes) else "file",
        mtime_ns=_time_ns(stored.mtime_ns, wall_ms),
        mode=stored.mode,
        uid=_owner(headers.get("uid", "")),
        gid=_owner(headers.get("gid", "")),
        size_bytes=size_bytes,
        version=version,
        content=content,
        sha256=sha256,
    )


def _time_ns(stored_ns: int | None, wall_ms: int) -> int:
    """Return the stored modification time, or else the wall-clock time, within the valid range."""
    return max(-MAX_MTIME_NS, min(wall_ms * 10**6 if stored_ns is None else stored_ns, MAX_MTIME_NS))


def _owner(text: str) -> int | None:
    """Parse a uid or gid from a header; None if it is invalid."""
    is_valid = text.isascii() and text.isdigit() and len(text) <= 10 and int(text) <= MAX_OWNER
    return int(text) if is_valid else None


def inode_at(db: sqlite3.Connection, spot: Spot) -> Inode | None:
    if spot.folder is not None:
        return _inode(db.execute(_FOLDER, (spot.folder.number,)).fetchone())
    if spot.file is not None:
        return _inode(db.execute(_FILE, (spot.chain[-1].number, spot.name)).fetchone())
    return None


def parent_of(spot: Spot) -> int | None:
    """Return the id of the folder that contains a path; None for the root or if it is missing."""
    return spot.chain[-1].number if spot.chain and not spot.missing else None


def entries(db: sqlite3.Connection, folder: int, after: str) -> Iterator[tuple[str, Inode]]:
    """The entries that follow a name. A folder's name ends in a slash."""
    return ((row[0], _inode(row)) for row in db.execute(_PAGE, (folder, after)))


def subject_of(db: sqlite3.Connection, number: int) -> int | None:
    """The id of the file or folder with an inode number, which may be inside a deleted folder."""
    row = db.execute(_BY_NUMBER, (number,)).fetchone()
    return row[0] if row else None


def path_to(db: sqlite3.Connection, subject: int | None) -> str | None:
    """The path of the file or folder with an id, unless it is deleted."""
    location = None if subject is None else location_of(db, subject)
    return None if location is None or location.is_deleted else location.path
