"""Read-only lookup from chunks to the file versions that contain them, for fsck and backups.

A version that a file shares with its predecessor is listed once, under the predecessor.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import NamedTuple

from raftos.state.domains.files.contents import SEGMENT_BITS, hashes_in
from raftos.state.domains.files.retention import FOLDER

# Every version that a path reaches, in the tree or in the trash. Folder entries end in `/`.
_VERSIONS = """
WITH RECURSIVE paths (id, path, deleted, deletion) AS (
    SELECT 0, '/', 0, 0
    UNION ALL SELECT subject, path || CASE kind WHEN ?1 THEN '/' ELSE '' END, 1, id * (kind = ?1)
        FROM file_trash
    UNION ALL SELECT e.id, p.path || e.name, p.deleted, p.deletion FROM paths AS p
        CROSS JOIN file_entries AS e ON e.parent = p.id WHERE substr(p.path, -1) = '/'
)
SELECT id, path, version, content, deleted, deletion FROM paths CROSS JOIN file_versions ON file = id
WHERE substr(path, -1) <> '/'
"""
_NEWEST = "SELECT max(version) FROM file_versions WHERE file = ?"


class Affected(NamedTuple):
    """A version, and the lost chunks that it contains."""

    path: str
    version: int
    is_deleted: bool
    is_newest: bool
    file: int
    deletion: int
    """The trash entry of the deleted folder that it is in, or 0."""
    chunks: set[bytes]


def versions_with(db: sqlite3.Connection, is_lost: Callable[[bytes], bool]) -> Iterator[Affected]:
    """The versions that contain a lost chunk. Scans all segments and versions."""
    contents: defaultdict[int, set[bytes]] = defaultdict(set)
    for segment, blob in db.execute("SELECT id, hashes FROM file_segments"):
        if found := set(filter(is_lost, hashes_in(blob))):
            contents[segment >> SEGMENT_BITS] |= found
    if not contents:
        return
    for whole, part in db.execute("SELECT whole, content FROM file_parts"):
        if part in contents:
            contents[whole] |= contents[part]
    for file, path, version, content, deleted, deletion in db.execute(_VERSIONS, (FOLDER,)):
        if content in contents:
            [newest] = db.execute(_NEWEST, (file,)).fetchone()
            yield Affected(
                path=path,
                version=version,
                is_deleted=bool(deleted),
                is_newest=version == newest,
                file=file,
                deletion=deletion,
                chunks=contents[content],
            )
