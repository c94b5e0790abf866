"""Copies the contents of folders into another atomically: `plan_copy` validates all, and `copy` writes.

One revision can name only 255 new entries (`tree.ID_BITS`), so each copied entry takes a revision of its own.
"""

from __future__ import annotations

import sqlite3
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from raftos.errors import InvalidInput
from raftos.state.command import Rejected
from raftos.state.domain import Context
from raftos.state.domains.files.apply import (
    Content,
    apply_mkdir,
    apply_remove,
    check_target,
    content_of,
    decode_headers,
    encode_headers,
    write_copy,
)
from raftos.state.domains.files.charges import check_retained
from raftos.state.domains.files.multipart_types import Found, Walk
from raftos.state.domains.files.spec import check_path
from raftos.state.domains.files.tree import Folder, Spot, check_ancestors, check_room, find
from raftos.state.domains.files.types import Mkdir, Remove
from raftos.state.domains.files.walk import walk_visible
from raftos.state.limits import shown
from raftos.state.tally import STATE_BYTES

ROWS_PER_ENTRY = 10
"""About what a copy writes: the entry, its version, the content's references and the folders' totals."""


class PlannedEntry(NamedTuple):
    source: str
    """The folder that it is copied from."""
    to: str
    content: Content | None
    """None for a folder."""
    replaced_headers: dict[str, str]
    """The headers of the file that it replaces."""


def check_folder(db: sqlite3.Connection, path: str, vacated: Sequence[str] = ()) -> Rejected | None:
    """Reject a path that is not a folder, and cannot become one."""
    try:
        check_path(path)
    except InvalidInput as error:
        return Rejected(error.code, error.message)
    spot = _after_vacating(find(db, path), vacated)
    if spot.file is not None and not _has(vacated, path):
        return Rejected("conflict", f"{shown(path)} is a file, not a folder")
    return check_ancestors(spot)


def _has(paths: Sequence[str], path: str) -> bool:
    return bisect_left(paths, path) < bisect_right(paths, path)


def _count_below(paths: Sequence[str], folder: str) -> int:
    """Count the sorted paths below a folder. "0" is the character after the slash."""
    return bisect_left(paths, f"{folder}0") - bisect_left(paths, f"{folder}/")


def _after_vacating(spot: Spot, vacated: Sequence[str]) -> Spot:
    """Return a spot without the file or the folder that only the `vacated` files put in its way."""
    if _has(vacated, spot.obstacle):
        return spot._replace(obstacle="")
    if spot.folder and 0 < spot.folder.files == _count_below(vacated, spot.path):
        return spot._replace(folder=None)
    return spot


def plan_copy(
    db: sqlite3.Connection,
    sources: Sequence[str],
    to: str,
    max_entries: int,
    context: Context,
    vacated: Sequence[str] = (),
) -> list[PlannedEntry] | Rejected:
    """Return the entries to write, or why one of them cannot be. A missing source has no entries.

    If several sources have a file of one name, each has an entry. `vacated` has the sorted paths of the files
    that the caller deletes or replaces, which are in no entry's way.
    """
    listed: list[tuple[str, Found]] = []
    for source in sources:
        if find(db, source).folder is None:
            continue
        page = walk_visible(db, Walk(source, limit=max_entries), lambda _name: True)
        listed += [(source, found) for found in page.items]
        if page.more or len(listed) > max_entries:
            return Rejected(
                "too_large", f"there are more than {max_entries:,} entries; pack them into an archive"
            )
    if listed and context.counts[STATE_BYTES] >= context.most[STATE_BYTES]:
        return Rejected("no_space", "the state is full; delete something, or raise the quota `state.bytes`")
    context.expect_rows(len(listed) * ROWS_PER_ENTRY)
    growth = _Growth()
    entries = []
    for source, found in listed:
        name = found.name.removesuffix("/")
        path = f"{to.rstrip('/')}/{name}"
        if found.version:
            entry = _plan_file(db, source, name, path, growth, context, vacated)
        else:
            entry = check_folder(db, path, vacated) or PlannedEntry(source, path, None, {})
        if isinstance(entry, Rejected):
            return entry
        entries.append(entry)
    return _check_kinds(entries) or growth.check(db) or entries


def _check_kinds(entries: list[PlannedEntry]) -> Rejected | None:
    """Reject entries of which one is a file where another needs a folder."""
    files = {entry.to for entry in entries if entry.content is not None}
    for entry in entries:
        folder = entry.to if entry.content is None else entry.to.rpartition("/")[0]
        while folder:
            if folder in files:
                return Rejected("conflict", f"{shown(folder)} would be both a file and a folder")
            folder = folder.rpartition("/")[0]
    return None


class _Growth:
    """The bytes that a whole copy adds to each existing folder."""

    def __init__(self) -> None:
        self._folders: dict[int, Folder] = {}
        self._bytes: Counter[int] = Counter()

    def add(self, chain: list[Folder], size_bytes: int) -> None:
        for folder in chain:
            self._folders[folder.number] = folder
            self._bytes[folder.number] += size_bytes

    def check(self, db: sqlite3.Connection) -> Rejected | None:
        rejections = (check_room(db, [each], self._bytes[number]) for number, each in self._folders.items())
        return next(filter(None, rejections), None)


def _plan_file(
    db: sqlite3.Connection,
    source: str,
    name: str,
    to: str,
    growth: _Growth,
    context: Context,
    vacated: Sequence[str],
) -> PlannedEntry | Rejected:
    try:
        check_path(to)
    except InvalidInput as error:
        return Rejected(error.code, error.message)
    file = find(db, f"{source}/{name}").file
    assert file is not None
    content = content_of(db, file, None, context)
    assert content is not None
    target = _after_vacating(find(db, to), vacated)
    if rejected := check_target(db, target, None, 0) or check_retained(db, to, content.size_bytes, context):
        return rejected
    replaced = None if target.file is None else content_of(db, target.file, None, context)
    growth.add(target.chain, content.size_bytes - (replaced.size_bytes if replaced else 0))
    return PlannedEntry(source, to, content, decode_headers(replaced.headers) if replaced else {})


def copy(
    db: sqlite3.Connection,
    entries: list[PlannedEntry],
    headers: dict[str, dict[str, str]],
    author: str,
    context: Context,
) -> None:
    """Write the planned entries. Each file keeps its headers, and gets the `headers` of its source too."""
    for entry in entries:
        if entry.content is None:
            apply_mkdir(db, Mkdir(entry.to), context)
        else:
            if find(db, entry.to).folder:  # It was vacated, and has at most empty folders.
                apply_remove(db, Remove(entry.to, recursive=True, author=author), context)
                context.revision += 1
            merged = encode_headers(decode_headers(entry.content.headers) | headers[entry.source])
            write_copy(db, find(db, entry.to), entry.content._replace(headers=merged), author, context)
        context.revision += 1
