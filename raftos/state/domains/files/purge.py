"""Applies `files.purge`, and measures what it would erase.

A purge first makes versions unreachable, and queues their folders and contents as due now. It then releases
their chunks (`purge_queue.py`); below level 12, it leaves that to `files.expire`. Every step leaves a
consistent state, so a purge can stop anywhere and start again.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from functools import lru_cache
from itertools import chain

from msgspec import UNSET

from raftos.levels import COMPLETE_PURGE_SINCE, MOVED_PAST_SINCE, OWN_PURGE_SINCE
from raftos.state.command import MAX_ROWS, Ok, Result
from raftos.state.domain import Context
from raftos.state.domains.files.charges import QUOTAS, release
from raftos.state.domains.files.contents import CONTENT, PURGED_CONTENT, TREE, schedule_expiry
from raftos.state.domains.files.gaps import record_gap
from raftos.state.domains.files.past import location_of
from raftos.state.domains.files.purge_queue import CURSOR, QueueStep
from raftos.state.domains.files.purge_types import Purge, Purged, Retained, RetainedSize
from raftos.state.domains.files.retention import (
    FILE,
    FOLDER,
    IS_PURGED,
    current,
    drop_file,
    drop_version,
    find_version,
    remove_from_trash,
)
from raftos.state.domains.files.spec import OLD_BYTES, READERS_MS, parts_of
from raftos.state.domains.files.tree import Spot, add_totals, entries_after, find, folder_of, unlink
from raftos.state.tally import enabled_level

MAX_VERSIONS = 100
VERSION_ROWS = 3
STEP_ROWS = MAX_ROWS // 5
"""No new item starts after this many rows. One item adds up to MAX_VERSIONS, and the folders above it;
or it is a step of `files.expire`.
"""
FROM_START = "/"
"""The cursor of a purge that has not reached any live entry. An empty one would look like a new purge."""

_TRASH = tuple(
    f"SELECT id, path, kind, subject FROM file_trash WHERE {condition} ORDER BY path, id"  # noqa: S608
    for condition in ("path = ?1", "path > ?1 || '/' AND path < ?1 || '0'")
)
"""Deletions at a path, and under it: `0` follows `/`."""
_RETIRED = tuple(
    f"SELECT file, version FROM file_versions WHERE {condition} ORDER BY retired_path, file, version"  # noqa: S608
    for condition in ("retired_path = ?1", "retired_path > ?1 || '/' AND retired_path < ?1 || '0'")
)
"""The versions that were replaced or deleted at a path, and under it, wherever their files are now."""
_OLD = "SELECT 1 FROM file_versions WHERE file = ? LIMIT ? OFFSET 1"
_TREES = "SELECT subject FROM file_trash WHERE path = ? AND kind = ? ORDER BY id"
_HURRY = """
UPDATE file_leaving SET due_ms = ?1, kind = ?2
WHERE id IN (
    SELECT id FROM file_leaving WHERE kind = ?3 AND due_ms > ?1 AND due_ms <= ?1 + ?4
    ORDER BY due_ms, id LIMIT ?5
)
RETURNING (SELECT ifnull(sum(bytes), 0) FROM file_contents WHERE file_contents.id = subject)
"""
_BYTES = """
WITH RECURSIVE tree (id) AS (
    SELECT ? UNION ALL SELECT e.id FROM tree JOIN file_entries AS e ON parent = tree.id
)
SELECT ifnull(sum(bytes), 0) FROM tree CROSS JOIN file_versions ON file = tree.id
JOIN file_contents AS c ON c.id = content
"""
_UNFINISHED = """
SELECT ifnull(sum(bytes), 0) FROM file_joins AS j CROSS JOIN file_parts AS p ON whole = j.content
JOIN file_contents ON id = p.content WHERE path = ?1 OR (path > ?1 || '/' AND path < ?1 || '0')
"""


def apply_purge(db: sqlite3.Connection, command: Purge, context: Context) -> Result:
    """Erase retained data under a path until the row budget is spent; return the size and a cursor."""
    if context.level < COMPLETE_PURGE_SINCE:
        return _queue_only(db, command, context)
    cursor = CURSOR.fullmatch(command.after)
    step = _Step(db, command.path, command.after.removeprefix(FROM_START), context)
    queue = QueueStep(db, cursor, context)

    def result(after: str | None) -> Result:
        has_spared = after is None and command.only_path and queue.has_expired()
        has_uploads = after is None and queue.has_uploads(command.path)
        return Ok(
            Purged(
                command.path,
                step.size_bytes + queue.expired_bytes,
                after,
                released_bytes=queue.released_bytes,
                spared_expired=True if has_spared else UNSET,
                spared_uploads=True if has_uploads else UNSET,
            )
        )

    rows = 0
    for item_rows in () if cursor else step.at_path():
        rows += item_rows
        if rows >= STEP_ROWS:
            return result(step.after or FROM_START)
    for item_rows in queue.run(spares_expired=bool(command.only_path)):
        rows += item_rows
        if rows >= STEP_ROWS:
            return result(queue.cursor)
    return result(None)


def _queue_only(db: sqlite3.Connection, command: Purge, context: Context) -> Result:
    """Apply a purge below level 12, where it ends before its contents are released."""
    step = _Step(db, command.path, command.after, context)
    rows = 0
    released = () if command.only_path else step.released()
    for item_rows in chain(step.at_path(), released):
        rows += item_rows
        if rows >= STEP_ROWS:
            return Ok(Purged(command.path, step.size_bytes, step.after))
    return Ok(Purged(command.path, step.size_bytes))


class _Step:
    """One command's part of a purge.

    Each generator yields the rows that an item took. The state is consistent at every yield.
    """

    def __init__(self, db: sqlite3.Connection, path: str, after: str, context: Context) -> None:
        self._db = db
        self._path = path
        self._context = context
        self.after = after
        """The last live entry that is done, relative to the path."""
        self.size_bytes = 0

    def at_path(self) -> Iterator[int]:
        """Erase everything that is retained at or under the path, and yield the rows that each step took."""
        return chain(self.trash(), self.inside_deleted_folders(), self.old_versions(), self.moved_versions())

    def trash(self) -> Iterator[int]:
        """Erase the trash entries at or under the path, and yield the rows that each step took."""
        base = self._path.removesuffix("/")
        for query in _TRASH:
            while row := self._db.execute(f"{query} LIMIT 1", (base,)).fetchone():
                number, path, kind, subject = row
                if kind == FILE:
                    yield from self._drop_old(subject)
                self._drop(kind, subject)
                remove_from_trash(self._db, number, path, self._context)
                yield 2 + VERSION_ROWS

    def inside_deleted_folders(self) -> Iterator[int]:
        """Erase the path from each deleted folder above it, and yield the rows that each step took."""
        for spot in _inside_deleted_folders(self._db, self._path):
            if spot.file is not None:
                yield from self._drop_old(spot.file)
                files = 1
                size_bytes = current(self._db, spot.file).size_bytes
                name = spot.name
                self._drop(FILE, spot.file)
            else:
                assert spot.folder is not None
                files = spot.folder.files
                size_bytes = spot.folder.size_bytes
                name = f"{spot.name}/"
                self._drop(FOLDER, spot.folder.number)
            unlink(self._db, spot.chain[-1].number, name, self._context)
            add_totals(self._db, spot.chain, -files, -size_bytes)
            release(self._db, (spot.chain[0].number, 0), self._context, size_bytes)
            yield 2 + VERSION_ROWS + len(spot.chain)

    def old_versions(self) -> Iterator[int]:
        """Erase the old versions of the files at or under the path, and yield the rows of each step."""
        spot = find(self._db, self._path)
        if spot.file is not None:
            yield from self._drop_old(spot.file)
        for name, number in entries_after(self._db, spot.folder.number, self.after) if spot.folder else ():
            if not name.endswith("/"):
                yield from self._drop_old(number)
            self.after = name
            yield 1

    def moved_versions(self) -> Iterator[int]:
        """Erase the versions that were replaced here before their files moved, and yield each one's rows."""
        for query in _RETIRED if self._context.level >= MOVED_PAST_SINCE else ():
            while row := self._db.execute(f"{query} LIMIT 1", (self._path.removesuffix("/"),)).fetchone():
                file, version = row
                found = find_version(self._db, file, version)
                assert found is not None
                record_gap(self._db, file, version, version, self._context)
                drop_version(self._db, file, found, self._context, is_purged=True)
                self.size_bytes += found.size_bytes
                yield 1 + VERSION_ROWS

    def released(self) -> Iterator[int]:
        """Make expired contents due immediately, and yield the rows that each step took.

        They would wait an hour for readers. They have lost their path, so this takes them all.
        """
        values = (self._context.time_ms, PURGED_CONTENT, CONTENT, READERS_MS, STEP_ROWS)
        while rows := self._db.execute(_HURRY, values).fetchall():
            self.size_bytes += sum(size_bytes for (size_bytes,) in rows)
            yield len(rows)

    def _drop_old(self, file: int) -> Iterator[int]:
        """Drop all versions but the newest."""
        while count := len(self._db.execute(_OLD, (file, MAX_VERSIONS)).fetchall()):
            self._drop_versions(file, count)
            yield VERSION_ROWS * count

    def _drop(self, kind: int, subject: int) -> None:
        """Drop a file that has one version left, or queue a folder."""
        if kind == FILE:
            self._drop_versions(subject, 1)
        else:
            self.size_bytes += folder_of(self._db, subject).size_bytes
            schedule_expiry(self._db, self._context.time_ms, TREE, subject, IS_PURGED)

    def _drop_versions(self, file: int, count: int) -> None:
        """Erase a file's `count` oldest versions, and add their size to `size_bytes`."""
        before = self._context.counts[OLD_BYTES]
        drop_file(self._db, file, count, self._context, is_purged=True)
        self.size_bytes += before - self._context.counts[OLD_BYTES]


def _inside_deleted_folders(db: sqlite3.Connection, path: str) -> Iterator[Spot]:
    """Yield the location of `path` in each deleted ancestor folder that contains it."""
    parts = parts_of(path)
    for cut in range(1, len(parts)):
        for (tree,) in db.execute(_TREES, ("/" + "/".join(parts[:cut]), FOLDER)).fetchall():
            if (spot := find(db, "/" + "/".join(parts[cut:]), tree)).exists:
                yield spot


def _moved_bytes(db: sqlite3.Connection, path: str) -> int:
    """Measure the versions that were replaced at or under a path, and whose files are now elsewhere."""
    if enabled_level(db) < MOVED_PAST_SINCE:
        return 0

    @lru_cache(maxsize=1)  # A file's versions are consecutive.
    def has_moved(file: int) -> bool:
        location = location_of(db, file)
        return location is not None and not f"{location.path}/".startswith(f"{path}/")

    retired = (row for query in _RETIRED for row in db.execute(query, (path,)))
    moved = (find_version(db, file, version) for file, version in retired if has_moved(file))
    return sum(each.size_bytes for each in moved if each)


def retained(db: sqlite3.Connection, query: Retained) -> RetainedSize:
    """Measure the deleted files and old versions at or under a path.

    Reads every version under the path, except for `/`. Needs a transaction.
    """
    [(total_bytes,)] = db.execute("SELECT ifnull(sum(value), 0) FROM tallies WHERE name = ?", (OLD_BYTES,))
    row = enabled_level(db) >= OWN_PURGE_SINCE and db.execute(f"{QUOTAS} (?)", (query.path,)).fetchone()
    quota_bytes, charged_bytes = row[1:] if row else (None, None)
    [(unfinished_bytes,)] = db.execute(_UNFINISHED, (query.path.removesuffix("/"),))
    if query.path == "/" or not total_bytes:
        return RetainedSize(total_bytes, quota_bytes, charged_bytes, unfinished_bytes)
    live = find(db, query.path)
    spots = [live, *_inside_deleted_folders(db, query.path)]
    roots = [spot.folder.number if spot.folder else spot.file for spot in spots]
    roots += [subject for where in _TRASH for _, _, _, subject in db.execute(where, (query.path,))]
    size_bytes = sum(db.execute(_BYTES, (root,)).fetchone()[0] for root in roots)
    size_bytes += _moved_bytes(db, query.path)
    if live.file is not None:
        size_bytes -= current(db, live.file).size_bytes
    return RetainedSize(
        size_bytes - (live.folder.size_bytes if live.folder else 0),
        quota_bytes,
        charged_bytes,
        unfinished_bytes,
    )
