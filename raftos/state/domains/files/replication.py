"""Raises the replication factor of files that arrive in a folder by a move, copy or restore.

Their chunks move to a placement group with enough copies, whose holders then fetch them. The factor never
falls, because other files may share a chunk. Work that does not fit into one command waits in two queues,
which `files.replicate` works through. A content's own group changes last, and marks it as done.
"""

from __future__ import annotations

import sqlite3
from functools import cache

from raftos.levels import FILE_REPLICATION_SINCE
from raftos.state.command import MAX_ROWS, Command, Ok, Result
from raftos.state.domain import Context
from raftos.state.domains.files.chunk_types import ChunksStored, Done, Replicate
from raftos.state.domains.files.contents import SEGMENT_BITS, hashes_in
from raftos.state.domains.files.retention import current
from raftos.state.domains.files.spec import MAX_CHUNKS, copies_of, groups_of
from raftos.state.domains.files.tree import ID_BITS, Folder, folder_of, rules_of
from raftos.state.tally import enabled_level

ENTRIES_PER_STEP = 200
COMMANDS_PER_ROUND = 16

_NEXT_CONTENT = "SELECT content, copies, position FROM file_pending_contents ORDER BY content LIMIT 1"
_NEXT_FOLDER = "SELECT folder, copies, after FROM file_pending_folders ORDER BY folder LIMIT 1"
_QUEUE_CONTENT = """
INSERT INTO file_pending_contents (content, copies, position) VALUES (?1, ?2, 0)
ON CONFLICT (content) DO UPDATE SET copies = ?2, position = 0 WHERE copies < ?2
"""
_QUEUE_FOLDER = "REPLACE INTO file_pending_folders (folder, copies, after) VALUES (?, ?, '')"
_ENTRIES = "SELECT name, id FROM file_entries WHERE parent = ? AND name > ? ORDER BY name LIMIT ?"
# A position is the number of a part (0 without parts), shifted, plus the number of a segment in it.
_SEGMENTS = """
SELECT id - (?1 << ?3), hashes FROM file_segments
WHERE id >= (?1 << ?3) + ?2 AND id < (?1 + 1) << ?3 ORDER BY id LIMIT 2
"""
_SEGMENTS_OF_PARTS = """
SELECT (number << ?3) + id - (content << ?3) AS position, hashes
FROM file_parts CROSS JOIN file_segments ON id >= content << ?3 AND id < (content + 1) << ?3
WHERE whole = ?1 AND number >= ?2 >> ?3 AND position >= ?2 ORDER BY number, id LIMIT 2
"""
# Holders follow revisions, so the new revision makes them fetch the chunk.
_REGROUP = "UPDATE file_chunks SET grp = ?, revision = ? WHERE hash = ?"
_PENDING = """
WITH RECURSIVE folders (id, copies) AS (
    SELECT folder, copies FROM file_pending_folders
    UNION SELECT e.id, p.copies FROM folders AS p CROSS JOIN file_entries AS e ON e.parent = p.id
        CROSS JOIN file_folders AS f ON f.id = e.id WHERE f.copies IS NULL
), contents (id, copies) AS (
    SELECT content, copies FROM file_pending_contents
    UNION ALL
    SELECT (SELECT content FROM file_versions WHERE file = e.id ORDER BY version DESC LIMIT 1), copies
        FROM folders AS p CROSS JOIN file_entries AS e ON e.parent = p.id
)
SELECT grp, max(copies), chunks FROM contents CROSS JOIN file_contents USING (id) GROUP BY id
"""

_groups_of = cache(groups_of)


def replicate_content(db: sqlite3.Connection, content: int, chain: list[Folder], context: Context) -> bool:
    """Raise a content's replication factor to its folder's, and return whether that was necessary.

    The first segment is handled immediately.
    """
    if context.level < FILE_REPLICATION_SINCE:
        return False
    copies = rules_of(chain).copies
    if not queue_content(db, content, copies):
        return False
    groups: set[int] = set()
    _step_content(db, content, copies, 0, groups, context)
    _announce(groups, context)
    return True


def replicate_folder(
    db: sqlite3.Connection, folder: Folder, chain: list[Folder], copies_before: int, context: Context
) -> None:
    """Queue a folder that is now beneath `chain`, and that inherited `copies_before` until now."""
    if context.level < FILE_REPLICATION_SINCE or folder.copies is not None or not folder.files:
        return
    copies = rules_of(chain).copies
    # During a scan, a renamed folder could otherwise escape it.
    if copies > copies_before or db.execute(_NEXT_FOLDER).fetchone():
        db.execute(_QUEUE_FOLDER, (folder.number, copies))


def apply_replicate(db: sqlite3.Connection, _command: Replicate, context: Context) -> Result:
    """Move queued contents to placement groups with more replicas, until the row budget is spent."""
    rows = 0
    groups = set[int]()
    while rows < MAX_ROWS - MAX_CHUNKS - 10:
        # Contents come first, which keeps their queue short.
        if row := db.execute(_NEXT_CONTENT).fetchone():
            content, copies, position = row
            rows += _step_content(db, content, copies, position, groups, context)
        elif row := db.execute(_NEXT_FOLDER).fetchone():
            rows += _step_folder(db, *row)
        else:
            break
    _announce(groups, context)
    return Ok(Done(rows))


def replication_due(db: sqlite3.Connection) -> list[Command]:
    """Return the `files.replicate` commands to propose; none if both queues are empty."""
    if enabled_level(db) < FILE_REPLICATION_SINCE:
        return []
    is_due = db.execute(_NEXT_CONTENT).fetchone() or db.execute(_NEXT_FOLDER).fetchone()
    return [Replicate()] * COMMANDS_PER_ROUND if is_due else []


def pending_chunks(db: sqlite3.Connection, members: int) -> int:
    """The number of chunks in queued files that will gain a copy in a cluster of this size."""
    if enabled_level(db) < FILE_REPLICATION_SINCE:
        return 0
    rows = db.execute(_PENDING)
    return sum(chunks for group, copies, chunks in rows if copies_of(group) < min(copies, members))


def _has_fewer(db: sqlite3.Connection, content: int, copies: int) -> bool:
    """Return whether a referenced content has a replication factor below `copies`."""
    row = db.execute("SELECT grp FROM file_contents WHERE id = ? AND refs > 0", (content,)).fetchone()
    return row is not None and copies_of(row[0]) < copies


def queue_content(db: sqlite3.Connection, content: int, copies: int) -> bool:
    """Queue a content to get `copies` replicas; return False if it has them, or is queued already."""
    return _has_fewer(db, content, copies) and db.execute(_QUEUE_CONTENT, (content, copies)).rowcount > 0


def _step_folder(db: sqlite3.Connection, folder: int, copies: int, after: str) -> int:
    """Queue one page of a folder's entries for more replicas, and return the rows touched."""
    entries = db.execute(_ENTRIES, (folder, after, ENTRIES_PER_STEP)).fetchall()
    for name, number in entries:
        if not name.endswith("/"):
            queue_content(db, current(db, number).content, copies)
        elif folder_of(db, number).copies is None:
            db.execute(_QUEUE_FOLDER, (number, copies))
    if len(entries) == ENTRIES_PER_STEP:
        db.execute("UPDATE file_pending_folders SET after = ? WHERE folder = ?", (entries[-1][0], folder))
    else:
        db.execute("DELETE FROM file_pending_folders WHERE folder = ?", (folder,))
    return len(entries) + 1


def _step_content(
    db: sqlite3.Connection, content: int, copies: int, position: int, groups: set[int], context: Context
) -> int:
    """Move the chunks of one segment, and add their new group to `groups`; returns the rows touched."""
    names: list[bytes] = []
    if _has_fewer(db, content, copies):
        candidates = _groups_of(copies)
        group = candidates[(content >> ID_BITS) % len(candidates)]
        given = (content, position, SEGMENT_BITS)
        segments = db.execute(_SEGMENTS, given).fetchall() or db.execute(_SEGMENTS_OF_PARTS, given).fetchall()
        if segments:
            _, blob = segments[0]
            names = hashes_in(blob)
        for name in names:
            [(before,)] = db.execute("SELECT grp FROM file_chunks WHERE hash = ?", (name,))
            if copies_of(before) < copies:
                db.execute(_REGROUP, (group, context.revision, name))
                groups.add(group)
        if len(segments) > 1:
            following, _ = segments[1]
            db.execute(
                "UPDATE file_pending_contents SET position = ? WHERE content = ?", (following, content)
            )
            return len(names) + 1
        db.execute("UPDATE file_contents SET grp = ? WHERE id = ?", (group, content))
    db.execute("DELETE FROM file_pending_contents WHERE content = ?", (content,))
    return len(names) + 2


def _announce(groups: set[int], context: Context) -> None:
    """Notify the replica nodes of these placement groups that they have new chunks to fetch."""
    if groups:
        context.emit(ChunksStored(sorted(groups)))
