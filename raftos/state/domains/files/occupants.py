"""Walks the current tree and the trash together, in the order of paths.

A path's **occupants** are the file that is there now, and those that were deleted there, singly or with a
folder. As in `walk.py`, a folder's path ends in `/`, and a page seeks directly to its cursor.
"""

from __future__ import annotations

import heapq
import sqlite3
from collections.abc import Iterator
from itertools import count
from typing import NamedTuple

from raftos.state.domains.files.contents import TRASH
from raftos.state.domains.files.retention import FILE
from raftos.state.domains.files.tree import ROOT, entries_after, find, folder_of, rules_of

_DELETIONS = "SELECT id, path, kind, subject, time_ms FROM file_trash WHERE ifnull(time_ms >= ?1, 1)"
_AT = f"{_DELETIONS} AND path = ?2"
_NEXT_PATH = "SELECT path FROM file_trash WHERE path > ? AND path < ? ORDER BY path LIMIT 1"
_MARKER = "SELECT time_ms FROM file_versions WHERE file = ? ORDER BY version DESC LIMIT 1"
_QUEUED = "SELECT due_ms, part FROM file_leaving WHERE kind < 2 AND kind = ? AND subject = ?"


class Deletion(NamedTuple):
    """An entry of the trash. Deletions sort by time."""

    time_ms: int
    number: int
    path: str
    kind: int
    subject: int


CURRENT_TREE = Deletion(1 << 62, 0, "", -1, ROOT)
"""Stands for what has not been deleted, and sorts after every deletion."""


class Occupant(NamedTuple):
    path: str
    deletion: Deletion | None
    """None marks a path that was examined, so that a page is bounded even if nothing matches."""
    subject: int = 0


def occupants(
    db: sqlite3.Connection, top: str, after: str, *, since_ms: int = 0, with_current: bool = False
) -> Iterator[Occupant]:
    """Yield the occupants at or under `top` that follow `after`, unless deleted before `since_ms`."""
    top = top.removesuffix("/")
    heap: list[tuple[str, int, Occupant, Iterator[Occupant]]] = []
    order = count()

    def advance(source: Iterator[Occupant]) -> None:
        """Push the next occupant of `source`, if any, onto the heap."""
        if found := next(source, None):
            heapq.heappush(heap, (found.path, next(order), found, source))

    def add_deletions(path: str) -> None:
        """Start to merge in the occupants of each deletion at `path`."""
        for deletion in _deletions_at(db, path, since_ms):
            advance(_inside(db, deletion, top, after))

    if with_current:
        advance(_inside(db, CURRENT_TREE, top, after))
    # A folder `/a` precedes the cursors `/a/b` and `/a.txt`, but can have files that follow them.
    start = after if after.startswith(f"{top}/") else top
    for end, character in enumerate(f"{start}/"):
        if character == "/" or (character < "/" and end > len(top)):
            add_deletions(start[:end])
    advance(_deleted_paths(db, top, after))
    while heap:
        _, _, found, source = heapq.heappop(heap)
        advance(source)
        if found.deletion is None:
            add_deletions(found.path)
        yield found


def _deleted_paths(db: sqlite3.Connection, top: str, after: str) -> Iterator[Occupant]:
    """Yield a marker for each path in the trash that is under `top` and follows `after`."""
    path = max(after, f"{top}/")
    while row := db.execute(_NEXT_PATH, (path, f"{top}0")).fetchone():  # `0` follows `/`.
        [path] = row
        yield Occupant(path, None)


def _deletions_at(db: sqlite3.Connection, path: str, since_ms: int) -> Iterator[Deletion]:
    """Yield the trash entries at exactly this path that date from `since_ms` or later."""
    for number, _, kind, subject, time_ms in db.execute(_AT, (since_ms, path)).fetchall():
        deletion = Deletion(time_ms, number, path, kind, subject)
        if time_ms is None:
            deletion = deletion._replace(time_ms=_unrecorded_time_ms(db, deletion))
        if deletion.time_ms >= since_ms:
            yield deletion


def _unrecorded_time_ms(db: sqlite3.Connection, deletion: Deletion) -> int:
    """The time of a deletion before level 9. For a folder, this assumes an unchanged retention."""
    if deletion.kind == FILE:
        return int(db.execute(_MARKER, (deletion.subject,)).fetchone()[0])
    due_ms, age_ms = queued_expiry(db, deletion)
    chain = [*find(db, deletion.path).chain, folder_of(db, deletion.subject)]
    return due_ms - age_ms - rules_of(chain).keep_ms


def queued_expiry(db: sqlite3.Connection, deletion: Deletion) -> tuple[int, int]:
    """When a deleted folder's next expiry step is due, and the folder's age at that step."""
    due_ms, age_ms = db.execute(_QUEUED, (TRASH, deletion.number)).fetchone()
    return due_ms, age_ms


def _inside(db: sqlite3.Connection, deletion: Deletion, top: str, after: str) -> Iterator[Occupant]:
    """The occupants that one deletion contributes. It lies above, at or under `top`."""
    path = max(top, deletion.path, key=len)
    if deletion.kind == FILE:
        if path == deletion.path and path > after:
            yield Occupant(path, deletion, deletion.subject)
        return
    spot = find(db, path.removeprefix(deletion.path) or "/", deletion.subject)
    if spot.file is not None and path > after:
        yield Occupant(path, deletion, spot.file)
    if spot.folder is None:
        return
    base = f"{path}/"
    if base > after:
        yield Occupant(base, deletion, spot.folder.number)
        after = base
    if after.startswith(base):
        for name, number in entries_after(db, spot.folder.number, after.removeprefix(base)):
            yield Occupant(base + name, deletion, number)
