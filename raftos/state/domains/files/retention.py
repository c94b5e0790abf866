"""Deletion and expiry of versions, files and directory trees.

A deletion touches only the topmost entry: the file or folder is unlinked and recorded in `file_trash` under
its former path. When its retention ends, `files.expire` deletes it in steps of a few hundred rows. An item
that was restored meanwhile is no longer in the trash, so its queue entry is simply dropped.

If subfolders have a longer retention, everything around them is deleted, and the folder stays in the trash
until the next of those periods ends. Likewise, a deleted file stays in the trash while it has an old version
with a longer retention. Before a folder expires, each such file in it gets a trash entry of its own.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from raftos.levels import (
    COMPLETE_PURGE_SINCE,
    MOVED_PAST_SINCE,
    RESTORE_AT_SINCE,
    SUBFOLDER_RETENTION_SINCE,
    VERSION_RETENTION_SINCE,
)
from raftos.state.command import MAX_ROWS, Ok, Result
from raftos.state.domain import Context
from raftos.state.domains.files.charges import CURRENT, charge, release
from raftos.state.domains.files.chunk_types import Done, Expire
from raftos.state.domains.files.contents import (
    CONTENT,
    MOVES,
    PURGED_CONTENT,
    TRASH,
    TREE,
    VERSION,
    abort_upload,
    drop_parts,
    release_content,
    release_segment,
    schedule_expiry,
)
from raftos.state.domains.files.gaps import record_gap
from raftos.state.domains.files.history import unlink_predecessor
from raftos.state.domains.files.moves import TRIM_ROWS, expire_moves
from raftos.state.domains.files.spec import MAX_CHUNKS, OLD_BYTES
from raftos.state.domains.files.subfolders import Expired, expired_around, retained_subfolders
from raftos.state.domains.files.tree import (
    Spot,
    add_totals,
    drop_folder,
    entries_after,
    find,
    folder_of,
    unlink,
)
from raftos.state.tally import ROW_BYTES, STATE_BYTES, enabled_level

FILE = 0
FOLDER = 1
EMPTY_FOLDER = 2
IS_PURGED = 1
"""Marks a queued folder deletion as a purge: the files' data is deleted immediately, without the usual grace
period for reads in progress.
"""

_NEW_VERSION = """
INSERT INTO file_versions (file, version, content, time_ms, author, headers) VALUES (?, ?, ?, ?, ?, ?)
"""
_NEW_VERSION_WITH_GAP = """
INSERT INTO file_versions (file, version, content, time_ms, author, headers, gap_ms)
VALUES (?, ?, ?, ?, ?, ?, 0)
"""
_VERSIONS = """
SELECT version, content, ifnull(bytes, 0), length(headers)
FROM file_versions LEFT JOIN file_contents ON id = content
WHERE file = ? ORDER BY version LIMIT ?
"""
_VERSION = """
SELECT version, content, ifnull(bytes, 0), length(headers)
FROM file_versions LEFT JOIN file_contents ON id = content
WHERE file = ? AND version = ?
"""
_DROP_VERSION = "DELETE FROM file_versions WHERE file = ? AND version = ?"
_RECORD_PATH = "UPDATE file_versions SET retired_path = ? WHERE file = ? AND version = ?"
_PATH_BYTES = """
SELECT ifnull(length(CAST(retired_path AS BLOB)), 0) FROM file_versions WHERE file = ? AND version = ?
"""
_ADD_TRASH = "INSERT INTO file_trash (id, path, kind, subject) VALUES (?, ?, ?, ?)"
_ADD_DATED_TRASH = "INSERT INTO file_trash (id, path, kind, subject, time_ms) VALUES (?, ?, ?, ?, ?)"
_DELETE_TRASH = "DELETE FROM file_trash WHERE id = ? RETURNING subject"
GET_TRASH = "SELECT kind, subject, path FROM file_trash WHERE id = ?"

_DUE = "SELECT kind, subject, part FROM file_leaving WHERE id = ? AND due_ms <= ?"
_DEQUEUE = "DELETE FROM file_leaving WHERE id = ?"
_ADVANCE = "UPDATE file_leaving SET part = ? WHERE id = ?"
_POSTPONE = "UPDATE file_leaving SET due_ms = due_ms - part + ?1, part = ?1 WHERE id = ?2"
_RESCHEDULE = "UPDATE file_leaving SET due_ms = ? WHERE id = ?"
_LATER_VERSION = """
SELECT due_ms FROM file_leaving INDEXED BY file_leaving_subject
CROSS JOIN file_versions ON file = subject AND version = part
WHERE kind < 2 AND kind = ? AND subject = ? AND due_ms > ? AND content ORDER BY part DESC LIMIT 1
"""
# `scanned` is the last entry of a deleted folder that was checked for such versions; NULL once all were.
_SCAN = "SELECT path, subject, time_ms, scanned FROM file_trash WHERE id = ?"
_SCANNED = "UPDATE file_trash SET scanned = ? WHERE id = ?"
_DATE_TRASH = "UPDATE file_trash SET time_ms = ? WHERE id = ?"
_SEPARATED_IDS = -(1 << 52)
"""Added to a file's id, this gives a trash id that no deletion has."""
_IS_UPLOAD_EXPIRED = "SELECT 1 FROM file_uploads WHERE content = ? AND expires_ms <= ?"
_ENTRIES = "SELECT name, id FROM file_entries WHERE parent = ? ORDER BY name LIMIT ?"
_IS_IN_PURGED_TREE = """
WITH RECURSIVE above (id) AS (
    SELECT ?1 WHERE EXISTS (SELECT 1 FROM file_leaving WHERE kind >= 2 AND kind = ?2 AND part = ?3)
    UNION SELECT parent FROM above CROSS JOIN file_entries AS e ON e.id = above.id
)
SELECT 1 FROM above CROSS JOIN file_leaving INDEXED BY file_leaving_kind
WHERE kind >= 2 AND kind = ?2 AND part = ?3 AND subject = above.id
"""


class CurrentVersion(NamedTuple):
    """The newest version of a file."""

    version: int
    content: int
    """The id of this version's data in the `file_contents` table; 0 if the file is deleted."""
    size_bytes: int


class VersionRow(NamedTuple):
    """A version of a file, with the numbers of bytes that deleting it releases."""

    version: int
    content: int
    """The id of this version's data in the `file_contents` table; 0 if the version records a deletion."""
    size_bytes: int
    headers_bytes: int


def current(db: sqlite3.Connection, file: int) -> CurrentVersion:
    """Return a file's newest version number, its content id (0 if deleted) and its size in bytes."""
    version, content, size_bytes = db.execute(CURRENT, (file,)).fetchone()
    return CurrentVersion(version, content, size_bytes)


def add_version(
    db: sqlite3.Connection,
    file: int,
    version: int,
    content: int,
    author: str,
    context: Context,
    headers: bytes = b"",
) -> None:
    """Insert a version of a file. The content id 0 records a deletion."""
    statement = _NEW_VERSION_WITH_GAP if context.level >= RESTORE_AT_SINCE else _NEW_VERSION
    db.execute(statement, (file, version, content, context.time_ms, author, headers))
    context.counts[STATE_BYTES] += ROW_BYTES + len(headers)


def supersede(
    db: sqlite3.Connection, path: str, file: int, keep_ms: int, context: Context
) -> tuple[int, int]:
    """Make a file's newest version an old one that expires after `keep_ms`; return its number and size."""
    version, _, size_bytes = current(db, file)
    schedule_expiry(db, context.time_ms + keep_ms, VERSION, file, version)
    _record_path(db, path, file, version, context)
    context.counts[OLD_BYTES] += size_bytes
    return version, size_bytes


def _record_path(db: sqlite3.Connection, path: str, file: int, version: int, context: Context) -> None:
    """Record where a version stops being the newest, which decides who may read it (`past.py`)."""
    if context.level >= MOVED_PAST_SINCE:
        db.execute(_RECORD_PATH, (path, file, version))
        context.counts[STATE_BYTES] += len(path.encode())


def path_bytes(db: sqlite3.Connection) -> int:
    """Return how many bytes the recorded paths of versions add to the state size."""
    if enabled_level(db) < MOVED_PAST_SINCE:
        return 0
    [(size_bytes,)] = db.execute("SELECT total(length(CAST(retired_path AS BLOB))) FROM file_versions")
    return int(size_bytes)


def retain_file(
    db: sqlite3.Connection, path: str, file: int, author: str, keep_ms: int, context: Context, number: int
) -> int:
    """Record a file's deletion as the trash entry `number`, and return the file's size."""
    version, size_bytes = supersede(db, path, file, keep_ms, context)
    charge(db, path, (file, version), size_bytes, context)
    add_version(db, file, version + 1, 0, author, context)
    add_to_trash(db, path, FILE, file, keep_ms, context, number)
    return size_bytes


def retain_folder(
    db: sqlite3.Connection, path: str, folder: int, size_bytes: int, keep_ms: int, context: Context
) -> None:
    """Record the deletion of a folder that is not empty, under the command's revision."""
    add_to_trash(db, path, FOLDER, folder, keep_ms, context, context.revision)
    context.counts[OLD_BYTES] += size_bytes
    charge(db, path, (folder, 0), size_bytes, context)


def date_deletion(db: sqlite3.Connection, number: int, deleted_ms: int) -> None:
    """Set the time at which a trash entry's files left their path. That does not change their expiry."""
    db.execute(_DATE_TRASH, (deleted_ms, number))


def add_to_trash(
    db: sqlite3.Connection, path: str, kind: int, subject: int, keep_ms: int, context: Context, number: int
) -> None:
    """Put an unlinked file or folder in the trash under its former path, to expire after `keep_ms`."""
    if context.level >= RESTORE_AT_SINCE:
        db.execute(_ADD_DATED_TRASH, (number, path, kind, subject, context.time_ms))
    else:
        db.execute(_ADD_TRASH, (number, path, kind, subject))
    age_ms = keep_ms if context.level >= SUBFOLDER_RETENTION_SINCE else 0
    schedule_expiry(db, context.time_ms + keep_ms, TRASH, number, age_ms)
    context.counts[STATE_BYTES] += ROW_BYTES + len(path.encode())


def remove_from_trash(db: sqlite3.Connection, number: int, path: str, context: Context) -> None:
    """Delete a trash entry, and refund what it was charged to retention quotas."""
    for (subject,) in db.execute(_DELETE_TRASH, (number,)).fetchall():
        release(db, (subject, 0), context)
    context.counts[STATE_BYTES] -= ROW_BYTES + len(path.encode())


# Deleting expired uploads, file versions and trash entries, a limited number of rows per command


def apply_expire(db: sqlite3.Connection, command: Expire, context: Context) -> Result:
    """Take the next deletion step for each item that is due, until the row budget is spent."""
    rows = 0
    for number in command.items:
        # A command may touch at most `MAX_ROWS` database rows. Stop if the next item could exceed that limit;
        # deleting one item can release up to `MAX_CHUNKS` chunks.
        if rows > MAX_ROWS - MAX_CHUNKS - 10:
            break
        if number < 0:
            rows += _expire_upload(db, -number, context)
        elif found := db.execute(_DUE, (number, context.time_ms)).fetchone():
            kind, subject, part = found
            rows += STEPS[kind](db, number, subject, part, context)
    return Ok(Done(rows))


_MAX_STEP_ITEMS = 100
"""The maximum number of file versions, folder entries or upload parts that one expiry step deletes. Deleting
each touches up to four rows.
"""


def _expire_upload(db: sqlite3.Connection, content: int, context: Context) -> int:
    """Abort an expired upload, unless the client has extended it since by claiming more chunks."""
    if db.execute(_IS_UPLOAD_EXPIRED, (content, context.time_ms)).fetchone() is not None:
        abort_upload(db, content, context)
    return 2


def _expire_content(
    db: sqlite3.Connection, number: int, content: int, part: int, context: Context, *, kind: int = CONTENT
) -> int:
    """Delete some parts or the next segment of an unreferenced content; return the rows touched."""
    if dropped := drop_parts(db, content, _MAX_STEP_ITEMS, context, kind):
        return 4 * dropped
    chunks, following = release_segment(db, content, part, context, kind)
    if following is None:
        db.execute(_DEQUEUE, (number,))
    else:
        db.execute(_ADVANCE, (following, number))
    return chunks + 3


def _expire_version(db: sqlite3.Connection, number: int, file: int, version: int, context: Context) -> int:
    """Delete an expired version and its queue entry; return the rows touched."""
    db.execute(_DEQUEUE, (number,))
    found = find_version(db, file, version)
    if found is not None:
        record_gap(db, file, version, version, context)
        drop_version(db, file, found, context, is_purged=_is_being_purged(db, file, context))
    return 4


def _is_being_purged(db: sqlite3.Connection, file: int, context: Context) -> bool:
    """Whether a file is inside a purged folder whose deletion has not reached it yet."""
    if context.level < COMPLETE_PURGE_SINCE:
        return False
    return bool(db.execute(_IS_IN_PURGED_TREE, (file, TREE, IS_PURGED)).fetchall())


def find_version(db: sqlite3.Connection, file: int, version: int) -> VersionRow | None:
    """Return the database row of one version of a file, or None if that version is not stored."""
    row = db.execute(_VERSION, (file, version)).fetchone()
    return None if row is None else VersionRow(*row)


def drop_version(
    db: sqlite3.Connection,
    file: int,
    found: tuple[int, int, int, int],
    context: Context,
    *,
    is_purged: bool = False,
) -> None:
    """Delete a version, given as a `VersionRow`, and release its content and its charges."""
    version, content, size_bytes, headers = found
    if context.level >= MOVED_PAST_SINCE:
        context.counts[STATE_BYTES] -= db.execute(_PATH_BYTES, (file, version)).fetchone()[0]
    db.execute(_DROP_VERSION, (file, version))
    release(db, (file, version), context)
    context.counts[STATE_BYTES] -= ROW_BYTES + headers
    context.counts[OLD_BYTES] -= size_bytes
    if content:
        release_content(db, content, context, is_purged=is_purged)


def drop_file(
    db: sqlite3.Connection, file: int, limit: int, context: Context, *, is_purged: bool = False
) -> tuple[int, bool]:
    """Delete up to `limit` of a file's oldest versions; return the count, and whether none remain.

    Once none remain, the link to the previous file at the same path is also deleted, and is included in the
    count.
    """
    found = db.execute(_VERSIONS, (file, limit + 1)).fetchall()
    if len(found) > limit:
        record_gap(db, file, found[0][0], found[limit - 1][0], context)
    for each in found[:limit]:
        drop_version(db, file, each, context, is_purged=is_purged)
    if len(found) > limit:
        return limit, False
    return len(found) + unlink_predecessor(db, file, context), True


def _expire_trash(db: sqlite3.Connection, number: int, removal: int, age_ms: int, context: Context) -> int:
    """Take the next step in deleting an expired trash entry; return the rows touched.

    `age_ms` is the time from the deletion until this step was due; 0 for a deletion before level 9.
    """
    found = db.execute(GET_TRASH, (removal,)).fetchone()
    rows = 1
    is_done = True
    if found is not None:
        kind, subject, path = found
        if context.level >= VERSION_RETENTION_SINCE:
            if kind == FOLDER:
                rows += _separate_retained_files(db, removal, age_ms, context)
                if rows > _MAX_STEP_ITEMS:
                    return rows
            elif due_ms := _later_expiry_ms(db, subject, context):
                db.execute(_RESCHEDULE, (due_ms, number))
                return rows
        if kind == FILE:
            dropped, is_done = drop_file(db, subject, _MAX_STEP_ITEMS, context)
            rows += 4 * dropped
        elif context.level >= SUBFOLDER_RETENTION_SINCE and (
            retained := retained_subfolders(db, subject, age_ms)
        ):
            if expired := expired_around(db, retained, _MAX_STEP_ITEMS):
                _drop_entries(db, expired, context)
            else:
                db.execute(_POSTPONE, (min(each.keep_ms for each in retained), number))
                db.execute(_SCANNED, ("", removal))
            return 4 * _MAX_STEP_ITEMS
        else:
            schedule_expiry(db, context.time_ms, TREE, subject)
        if is_done:
            remove_from_trash(db, removal, path, context)
    if is_done:
        db.execute(_DEQUEUE, (number,))
    return rows + 2


def _later_expiry_ms(db: sqlite3.Connection, file: int, context: Context) -> int | None:
    """When one of a file's old versions expires, unless all of them are due."""
    row = db.execute(_LATER_VERSION, (VERSION, file, context.time_ms)).fetchone()
    return row[0] if row else None


def _separate_retained_files(db: sqlite3.Connection, removal: int, age_ms: int, context: Context) -> int:
    """Continue to scan an expiring folder for files whose old versions are not due, and return the rows.

    The scan is complete if those are fewer than `_MAX_STEP_ITEMS`.
    """
    path, folder, deleted_ms, after = db.execute(_SCAN, (removal,)).fetchone()
    if after is None:
        return 0
    staying = {each.number for each in retained_subfolders(db, folder, age_ms)}
    rows = 0
    for name, subject in entries_after(db, folder, after):
        rows += 1
        if not name.endswith("/") and _later_expiry_ms(db, subject, context):
            spot = find(db, f"/{name}", folder)._replace(path=f"{path}/{name}")
            rows += 12 + len(spot.chain)
            if staying.isdisjoint(each.number for each in spot.chain):
                _separate_file(db, spot, deleted_ms or context.time_ms, context)
        if rows >= 3 * _MAX_STEP_ITEMS:
            db.execute(_SCANNED, (name, removal))
            return rows
    db.execute(_SCANNED, (None, removal))
    return rows


def _separate_file(db: sqlite3.Connection, spot: Spot, deleted_ms: int, context: Context) -> None:
    """Give a file in a deleted folder its own trash entry. Its newest version expires with the folder."""
    assert spot.file is not None
    version, _, size_bytes = current(db, spot.file)
    schedule_expiry(db, context.time_ms, VERSION, spot.file, version)
    _record_path(db, spot.path, spot.file, version, context)
    db.execute(_NEW_VERSION_WITH_GAP, (spot.file, version + 1, 0, deleted_ms, "", b""))
    context.counts[STATE_BYTES] += ROW_BYTES
    add_to_trash(db, spot.path, FILE, spot.file, 0, context, _SEPARATED_IDS + spot.file)
    date_deletion(db, _SEPARATED_IDS + spot.file, deleted_ms)
    unlink(db, spot.chain[-1].number, spot.name, context)
    add_totals(db, spot.chain, -1, -size_bytes)
    release(db, (spot.chain[0].number, 0), context, size_bytes)


def _drop_entries(db: sqlite3.Connection, expired: Expired, context: Context) -> None:
    """Delete entries inside a folder that stays in the trash, and keep its totals and its charge exact."""
    left = _MAX_STEP_ITEMS // 2  # The other rows are for the ancestors.
    files = size_bytes = 0
    for name, subject in expired.entries:
        if left <= 0:
            break
        if name.endswith("/"):
            folder = folder_of(db, subject)
            schedule_expiry(db, context.time_ms, TREE, subject)
            left -= 1
            files += folder.files
            size_bytes += folder.size_bytes
        else:
            newest = current(db, subject)
            dropped, is_done = drop_file(db, subject, left, context)
            if not is_done:
                break
            left -= dropped
            files += 1
            size_bytes += newest.size_bytes
        unlink(db, expired.ancestors[-1], name, context)
    add_totals(db, [folder_of(db, each) for each in expired.ancestors], -files, -size_bytes)
    release(db, (expired.ancestors[0], 0), context, size_bytes)


def _expire_tree(db: sqlite3.Connection, number: int, folder: int, part: int, context: Context) -> int:
    """Delete some entries of an unlinked folder, and at last the folder; return the rows touched."""
    entries = db.execute(_ENTRIES, (folder, _MAX_STEP_ITEMS + 1)).fetchall()
    # A purge that takes over an expired folder reports the size that is left.
    tracks_size = context.level >= COMPLETE_PURGE_SINCE and part != IS_PURGED
    removed_bytes = 0
    left = _MAX_STEP_ITEMS
    for name, subject in entries:
        if left <= 0:
            break
        size_bytes = _entry_bytes(db, name, subject) if tracks_size else 0
        if name.endswith("/"):
            schedule_expiry(db, context.time_ms, TREE, subject, part)
            left -= 1
        else:
            dropped, is_done = drop_file(db, subject, left, context, is_purged=part == IS_PURGED)
            left -= dropped
            if not is_done:
                break
        unlink(db, folder, name, context)
        removed_bytes += size_bytes
    else:
        db.execute(_DEQUEUE, (number,))
        drop_folder(db, folder, context)
        return 4 * (_MAX_STEP_ITEMS - left) + 2
    add_totals(db, [folder_of(db, folder)], 0, -removed_bytes)
    return 4 * _MAX_STEP_ITEMS


def _entry_bytes(db: sqlite3.Connection, name: str, subject: int) -> int:
    """Return what a file or subfolder adds to the size of its folder."""
    return folder_of(db, subject).size_bytes if name.endswith("/") else current(db, subject).size_bytes


def _expire_moves(db: sqlite3.Connection, number: int, _subject: int, _part: int, context: Context) -> int:
    """Trim the history of moves, and schedule the next step; return the rows touched."""
    due_ms = expire_moves(db, context.time_ms)
    if due_ms is None:
        db.execute(_DEQUEUE, (number,))
    else:
        db.execute(_RESCHEDULE, (due_ms, number))
    return TRIM_ROWS + 2


STEPS: dict[int, Callable[[sqlite3.Connection, int, int, int, Context], int]] = {
    VERSION: _expire_version,
    TRASH: _expire_trash,
    TREE: _expire_tree,
    MOVES: _expire_moves,
    CONTENT: _expire_content,
    PURGED_CONTENT: partial(_expire_content, kind=PURGED_CONTENT),
}
