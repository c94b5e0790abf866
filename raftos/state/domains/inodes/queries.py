"""Lookups, listings and contents by id. `visible` tests a path, which ends in a slash for a folder."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from itertools import islice

from raftos.errors import NotFound
from raftos.state.command import MAX_ROWS
from raftos.state.domains.files import Opened, fixed_sizes
from raftos.state.domains.files.chunk_sizes import stored_sizes
from raftos.state.domains.files.contents import SEGMENT_BITS, hashes_in
from raftos.state.domains.files.past import location_of, may_read
from raftos.state.domains.files.queries import pieces_of
from raftos.state.domains.files.tree import find, missing
from raftos.state.domains.inodes.rows import entries, inode_at, parent_of, path_to, subject_of
from raftos.state.domains.inodes.types import (
    MAX_LAYOUT_CHUNKS,
    ChunkLayout,
    GetLayout,
    Inodes,
    ListInodes,
    LocatedInode,
    LookupInode,
    OpenContent,
)
from raftos.state.limits import shown

Visible = Callable[[str], bool]

_AT_PATH = (
    "SELECT file, version FROM file_versions WHERE content = ? AND file = ? ORDER BY version DESC LIMIT 100"
)
_USERS = "SELECT file, max(version) FROM file_versions WHERE content = ? GROUP BY file LIMIT 100"
_CONTENT = "SELECT bytes, lower(hex(sha256)), grp FROM file_contents WHERE id = ?"


def lookup(db: sqlite3.Connection, query: LookupInode, visible: Visible = bool) -> LocatedInode:
    """Find an inode by its number if its path is visible, or else by the query's path."""
    path = path_to(db, subject_of(db, query.number)) if query.number else None
    spot = find(db, path if path and visible(path) else query.path)
    return LocatedInode(spot.path, inode_at(db, spot), parent_of(spot))


def list_inodes(db: sqlite3.Connection, query: ListInodes, visible: Visible = bool) -> Inodes:
    if (folder := find(db, query.path).folder) is None:
        raise NotFound(missing(query.path).message)
    base = query.path.removesuffix("/") + "/"
    found = (each for each in entries(db, folder.number, query.after) if visible(base + each[0]))
    page = list(islice(found, MAX_ROWS))
    after = page[-1][0] if len(page) == MAX_ROWS else None
    return Inodes(folder.number, {name.removesuffix("/"): inode for name, inode in page}, after)


def open_content(db: sqlite3.Connection, query: OpenContent, visible: Visible = bool) -> Opened:
    """Open a content by id. Raises NotFound unless it belongs to a version at a visible path."""
    row = db.execute(_CONTENT, (query.content,)).fetchone()
    at_path = db.execute(_AT_PATH, (query.content, find(db, query.path).file)).fetchall()
    versions = at_path + db.execute(_USERS, (query.content,)).fetchall()
    if not (row and any(_is_visible(db, file, version, visible) for file, version in versions)):
        raise NotFound(f"this version of {shown(query.path)} is no longer retained; open the file again")
    size_bytes, sha256, group = row
    return Opened(
        path=query.path,
        version=0,
        size_bytes=size_bytes,
        sha256=sha256,
        modified_ms=0,
        group=group,
        content=query.content,
        segments=pieces_of(db, query.content),
        headers={},
    )


def _is_visible(db: sqlite3.Connection, file: int, version: int, visible: Visible) -> bool:
    """Whether a version could also be opened by its number, where its file is now or was deleted."""
    location = location_of(db, file)
    return location is not None and visible(location.path) and may_read(db, file, version, visible)


def layout(db: sqlite3.Connection, query: GetLayout, visible: Visible = bool) -> ChunkLayout:
    """Return the hash and size of each chunk of a content; none if it has too many."""
    found = ChunkLayout([], [])
    for piece in open_content(db, query, visible).segments:
        segment = piece.content << SEGMENT_BITS | piece.number
        [(blob,)] = db.execute("SELECT hashes FROM file_segments WHERE id = ?", (segment,))
        found.hashes.extend(hashes_in(blob))
        found.sizes.extend(stored_sizes(db, segment, query.min_level) or fixed_sizes(piece.size_bytes))
        if len(found.hashes) > MAX_LAYOUT_CHUNKS:
            return ChunkLayout([], [])
    return found
