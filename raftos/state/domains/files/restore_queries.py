"""Answers `files.deleted`, `files.plan_restore` and `files.plan_moved`. Each needs a transaction.

For `files.plan_restore`, a file belongs to the path where it is now, or where it was deleted. If several
occupants of a path existed at the given time, the one that was deleted or replaced first is restored.
For `files.plan_moved`, it belongs to the path that it had at that time.
"""

from __future__ import annotations

import heapq
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from raftos.errors import InvalidInput, NotFound, TooLarge
from raftos.state.clock import cluster_time_of, wall_of
from raftos.state.domains.files.conditions import version_id
from raftos.state.domains.files.contents import VERSION
from raftos.state.domains.files.gaps import NOT_RETAINED, version_before
from raftos.state.domains.files.history import predecessors
from raftos.state.domains.files.move_queries import merged_into, path_before
from raftos.state.domains.files.moves import Moment
from raftos.state.domains.files.occupants import Deletion, Occupant, occupants, queued_expiry
from raftos.state.domains.files.past import Readable, may_read
from raftos.state.domains.files.restore_types import (
    DeletedFile,
    DeletedFiles,
    ListDeleted,
    PlanMoved,
    PlanRestore,
    RestoreItem,
    RestoreOutcome,
    RestorePlan,
)
from raftos.state.domains.files.retention import FILE, current
from raftos.state.domains.files.spec import check_path
from raftos.state.domains.files.tree import Spot, find, folder_of, rules_of
from raftos.state.limits import shown
from raftos.state.tally import enabled_level

MAX_OCCUPANTS = 5_000
"""A page starts no further path after this many occupants."""

_NEWEST = """
SELECT version, bytes FROM file_versions JOIN file_contents ON id = content
WHERE file = ? ORDER BY version DESC LIMIT 1
"""
_DUE = "SELECT due_ms FROM file_leaving WHERE kind < 2 AND kind = ? AND subject = ? AND part = ?"
_DATES = f"SELECT {wall_of('max(?1, 0)')}, {wall_of('?2')}"
# A multipart object has no SHA-256.
_IDENTITY = """
SELECT iif(length(sha256), sha256, id), headers FROM file_versions JOIN file_contents ON id = content
WHERE file = ? AND version = ?
"""
_IS_EXPLICIT = "SELECT 1 FROM file_folders WHERE id = ? AND made_ms < ? AND (lasting OR mode IS NOT NULL)"

_path_of = attrgetter("path")
Candidates = list[tuple[Deletion, int]]
"""A path's occupants, in the order of their deletion."""


def _page(found: Iterable[Occupant], limit: int) -> tuple[dict[str, Candidates], str | None]:
    """Return the first paths with their occupants, and the cursor of the next page."""
    paths: dict[str, Candidates] = {}
    total = 0
    for path, group in groupby(found, _path_of):
        if len(paths) == limit or total >= MAX_OCCUPANTS:
            return paths, next(reversed(paths))
        paths[path] = sorted((each.deletion, each.subject) for each in group if each.deletion)
        total += len(paths[path])
    return paths, None


def list_deleted(db: sqlite3.Connection, query: ListDeleted) -> DeletedFiles:
    return list_deleted_under(db, query, [query.path])


def list_deleted_under(
    db: sqlite3.Connection, query: ListDeleted, tops: Sequence[str], readable: Readable = None
) -> DeletedFiles:
    """Return a page of the restorable deleted files at or under the paths `tops`.

    It reads nothing else, so that not even the cursor reveals another path.
    """
    found = heapq.merge(*(occupants(db, top, query.after) for top in tops), key=_path_of)
    paths, cursor = _page(found, query.limit)
    items = []
    for path, candidates in paths.items():
        if path.endswith("/"):
            continue
        for deletion, file in _last_of_each_history(db, path, candidates):
            row = db.execute(_NEWEST, (file,)).fetchone()
            if row and may_read(db, file, row[0], readable):
                version, size_bytes = row
                times = (deletion.time_ms, _expiry_ms(db, path, deletion, version))
                deleted_ms, expires_ms = db.execute(_DATES, times).fetchone()
                items.append(
                    DeletedFile(
                        path=path,
                        size_bytes=size_bytes,
                        version=version,
                        deleted_ms=deleted_ms,
                        expires_ms=expires_ms,
                        deletion=deletion.number,
                        subject=file,
                    )
                )
    return DeletedFiles(items, cursor)


def _last_of_each_history(db: sqlite3.Connection, path: str, candidates: Candidates) -> Candidates:
    """Return a path's deleted files, latest first, except those whose history a later file continues.

    A file that was moved to the path has its own history, so it hides none.
    """
    found = []
    continued: set[int] = set()
    if candidates and (live := find(db, path).file) is not None:
        continued.update(earlier for earlier, _ in predecessors(db, live))
    for deletion, file in reversed(candidates):
        if file not in continued:
            found.append((deletion, file))
            if len(candidates) > 1:
                continued.update(earlier for earlier, _ in predecessors(db, file))
    return found


def _expiry_ms(db: sqlite3.Connection, path: str, deletion: Deletion, version: int) -> int:
    """Return the cluster time at which a version of a deleted file expires."""
    if deletion.kind == FILE:
        return int(db.execute(_DUE, (VERSION, deletion.subject, version)).fetchone()[0])
    due_ms, age_ms = queued_expiry(db, deletion)
    subfolders = find(db, path.removeprefix(deletion.path), deletion.subject).chain[1:]
    return due_ms - age_ms + max([age_ms, *(each.keep_ms or 0 for each in subfolders)])


class _Source(NamedTuple):
    """A version or a folder to restore, where it is now or was deleted."""

    path: str
    deletion: int
    subject: int
    version: int
    """0 for a folder; may be NOT_RETAINED."""


def plan_restore(db: sqlite3.Connection, query: PlanRestore, readable: Readable = None) -> RestorePlan:
    """Return a page of the items that bring a path back to its state at a time."""
    place = query.place if isinstance(query, PlanMoved) and query.place else query.path
    top = find(db, place)
    if not top.exists and not any(occupants(db, place, "")):
        raise NotFound(f"{shown(place)} does not exist, and no deleted files are retained there")
    at_ms = cluster_time_of(db, query.at_ms)
    found = occupants(db, place, query.after, since_ms=at_ms, with_current=True)
    paths, cursor = _page(found, query.limit)
    keep_ms = rules_of([*top.chain, top.folder] if top.folder else top.chain).keep_ms
    plan = RestorePlan([], {}, min([keep_ms, *_retentions_ms(db, paths)]), cursor)
    base = query.path.removesuffix("/")
    level = enabled_level(db)
    planned = set()
    for origin, source in _sources(db, paths, at_ms, follow_moves=isinstance(query, PlanMoved)):
        is_folder = not source.version
        if not origin or not f"{origin}/".startswith(f"{base}/") or (origin, is_folder) in planned:
            continue
        planned.add((origin, is_folder))
        to = (query.to or query.path).removesuffix("/") + origin.removeprefix(base) or "/"
        target = find(db, to)
        step = _plan_folder(source, target) if is_folder else _plan_file(db, source, origin, target, readable)
        if isinstance(step, str):
            plan.skipped[to] = step
        elif step and _is_too_long(step):
            plan.skipped[to] = "too_long"
        elif step:
            plan.items.append(step)
            if target.file is not None:
                version, content, _ = current(db, target.file)
                if replaced := version_id(version, content, level):
                    plan.version_ids[to] = replaced
    return plan


def _retentions_ms(db: sqlite3.Connection, paths: dict[str, Candidates]) -> Iterator[int]:
    """Yield the retention period of each folder among `paths` that has its own."""
    for path, candidates in paths.items():
        for _, subject in candidates:
            if path.endswith("/") and (keep_ms := folder_of(db, subject).keep_ms) is not None:
                yield keep_ms


def _is_too_long(item: RestoreItem) -> bool:
    """Return whether the item's source or destination exceeds the limits of a path."""
    try:
        for path in {item.path, item.to}:
            check_path(path)
    except (InvalidInput, TooLarge):
        return True
    return False


def _sources(
    db: sqlite3.Connection, paths: dict[str, Candidates], at_ms: int, *, follow_moves: bool
) -> Iterator[tuple[str | None, _Source]]:
    """Yield what existed at the time, each with the path to which it belongs, if any."""
    for entry, candidates in paths.items():
        path = entry.removesuffix("/")
        for deletion, subject in candidates:
            if entry.endswith("/"):
                version = 0
                # An implicit folder needs no item, because it returns with its first file.
                existed = bool(db.execute(_IS_EXPLICIT, (subject, at_ms)).fetchone())
            else:
                version = version_before(db, subject, at_ms)
                existed = version != 0
            source = _Source(path, deletion.number, subject, version)
            if follow_moves:
                if existed:
                    yield path_before(db, path, Moment(deletion.time_ms, deletion.number), at_ms), source
                for origin, merged_version in merged_into(db, subject, at_ms):
                    yield origin, source._replace(version=merged_version)
            elif existed:
                yield path, source
                break


def _plan_folder(source: _Source, target: Spot) -> RestoreItem | RestoreOutcome | None:
    """Return the item that restores a folder, the reason to skip it, or None if it exists."""
    if target.folder is not None:
        return None
    if target.exists or target.obstacle:
        return "blocked"
    return RestoreItem(source.path, target.path, source.deletion, source.subject, 0)


def _plan_file(
    db: sqlite3.Connection, source: _Source, origin: str, target: Spot, readable: Readable
) -> RestoreItem | RestoreOutcome | None:
    """Return the item that restores a file, the reason to skip it, or None if it is unchanged."""
    if source.version == NOT_RETAINED or not may_read(db, source.subject, source.version, readable):
        return "not_retained"
    if target.folder is not None or target.obstacle:
        return "blocked"
    newest = 0
    if target.file is not None:
        newest = current(db, target.file).version
        if _are_equal(db, (source.subject, source.version), (target.file, newest)):
            return None
        if target.path != origin:
            return "blocked"
    return RestoreItem(
        path=source.path,
        to=target.path,
        deletion=source.deletion,
        subject=source.subject,
        version=source.version,
        expect_version=newest,
    )


def _are_equal(db: sqlite3.Connection, first: tuple[int, int], second: tuple[int, int]) -> bool:
    """Whether two versions have the same contents and headers."""
    return first == second or (
        db.execute(_IDENTITY, first).fetchall() == db.execute(_IDENTITY, second).fetchall()
    )
