"""The tree of names: paths, totals and policies up to the root, entries that come and go.

An entry is a name in a folder and the id of a file or a folder. A folder's name ends in `/` there, so that
the entries of a folder stand in the order in which S3 lists keys. Never are there `a` and `a/` both.

Every folder counts the files and bytes beneath it, so a quota reads one row for each folder on the way up.
`find` and `check_` functions only read; the others write, once a command was checked.
"""

from __future__ import annotations

import sqlite3
from typing import NamedTuple

import msgspec

from raftos.state.command import Rejected
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context
from raftos.state.domains.files.spec import COPIES, KEEP_MS, parts_of
from raftos.state.limits import shown
from raftos.state.tally import ROW_BYTES, STATE_BYTES

ROOT = 0
ID_BITS = 8
"""One command makes fewer files and folders than 2**8, and fewer contents."""

_ENTRY = "SELECT 1 FROM file_entries WHERE parent = ? AND name = ?"
_FOLDER = "SELECT id, files, bytes, lasting, copies, keep_ms, quota_bytes FROM file_folders WHERE id = ?"
_STEP = """
SELECT id, files, bytes, lasting, copies, keep_ms, quota_bytes FROM file_entries JOIN file_folders USING (id)
WHERE file_entries.parent = ?1 AND file_entries.name = ?2
"""
# `IN` would take twice the time for two names.
_EITHER = f"""
SELECT id, NULL, 0, 0, 0, 0, 0 FROM file_entries WHERE parent = ?1 AND name = ?3 UNION ALL {_STEP}
"""  # noqa: S608 - no user's text
_TOTALS = "UPDATE file_folders SET files = files + ?, bytes = bytes + ? WHERE id = ?"
_LINK = "INSERT INTO file_entries VALUES (?, ?, ?)"
_UNLINK = "DELETE FROM file_entries WHERE parent = ? AND name = ?"
_NEW_FOLDER = """
INSERT INTO file_folders (id, parent, name, files, bytes, lasting, made_ms) VALUES (?, ?, ?, 0, 0, ?, ?)
"""
_DROP_FOLDER = "DELETE FROM file_folders WHERE id = ?"
_ANY_ENTRY = "SELECT 1 FROM file_entries WHERE parent = ? LIMIT 1"
_UP = "SELECT parent, name FROM file_folders WHERE id = ?"


class Folder(msgspec.Struct, gc=False):
    """A folder, as one command knows it."""

    number: int
    files: int
    size_bytes: int
    lasting: int
    """Whether it stays without files: it was made on purpose, or has a policy."""
    copies: int | None
    keep_ms: int | None
    quota_bytes: int | None


class Spot(NamedTuple):
    """Where a path leads to."""

    path: str
    chain: list[Folder]
    """The folders above it that exist, from the root down."""
    missing: list[str]
    """The names of those that do not."""
    name: str
    """The last part; empty for the root."""
    file: int | None = None
    folder: Folder | None = None
    obstacle: str = ""
    """A file that stands where the path needs a folder."""

    @property
    def exists(self) -> bool:
        return self.file is not None or self.folder is not None


def find(db: sqlite3.Connection, path: str, root: int = ROOT) -> Spot:
    """Follow a path from the root down, or from the root of a tree that was deleted."""
    top = folder_of(db, root)
    *above, name = parts_of(path) or [""]
    if not name:
        return Spot(path, [], [], "", folder=top)
    chain = [top]
    for at, part in enumerate(above):
        row = db.execute(_STEP, (chain[-1].number, f"{part}/")).fetchone()
        if row is None:
            is_file = db.execute(_ENTRY, (chain[-1].number, part)).fetchone() is not None
            obstacle = "/" + "/".join(above[: at + 1]) if is_file else ""
            return Spot(path, chain, above[at:], name, obstacle=obstacle)
        chain.append(Folder(*row))
    return find_in(db, chain, path, name)


def find_in(db: sqlite3.Connection, chain: list[Folder], path: str, name: str) -> Spot:
    """The last step of a path, once the way there is known."""
    # One statement for both: this is the way of every write.
    row = db.execute(_EITHER, (chain[-1].number, f"{name}/", name)).fetchone()
    if row is None:
        return Spot(path, chain, [], name)
    if row[1] is None:
        return Spot(path, chain, [], name, file=row[0])
    return Spot(path, chain, [], name, folder=Folder(*row))


def folder_of(db: sqlite3.Connection, number: int) -> Folder:
    return Folder(*db.execute(_FOLDER, (number,)).fetchone())


class Rules(NamedTuple):
    """The policy that holds somewhere: its own, or else that of the nearest folder above that has one."""

    copies: int
    keep_ms: int
    room_bytes: int | None


def rules_of(chain: list[Folder]) -> Rules:
    copies: int | None = None
    keep_ms: int | None = None
    room: int | None = None
    for folder in reversed(chain):
        copies = folder.copies if copies is None else copies
        keep_ms = folder.keep_ms if keep_ms is None else keep_ms
        if folder.quota_bytes is not None:
            left = max(0, folder.quota_bytes - folder.size_bytes)
            room = left if room is None else min(room, left)
    return Rules(COPIES if copies is None else copies, KEEP_MS if keep_ms is None else keep_ms, room)


def check_way(spot: Spot) -> Rejected | None:
    """Whether something stands where folders are needed."""
    if spot.obstacle:
        return Rejected(
            "conflict",
            reworded(
                "file_as_parent",
                "{path} is a file, so it cannot contain other paths; choose another path",
                path=shown(spot.obstacle),
            ),
        )
    return None


def check_room(db: sqlite3.Connection, chain: list[Folder], more_bytes: int) -> Rejected | None:
    """Whether a quota on the way up to the root is exceeded by so many bytes more."""
    if more_bytes <= 0:
        return None
    for folder in chain:
        if folder.quota_bytes is not None and folder.size_bytes + more_bytes > folder.quota_bytes:
            return Rejected(
                "limit_reached",
                reworded(
                    "folder_quota",
                    "{path} has a quota of {quota} bytes and uses {used}, so {more} more do not fit; "
                    "delete files there, or raise its quota with `raftos fs set`",
                    path=shown(path_of(db, folder.number)),
                    quota=folder.quota_bytes,
                    used=folder.size_bytes,
                    more=more_bytes,
                ),
            )
    return None


def missing(path: str) -> Rejected:
    return Rejected("not_found", f"there is no file or folder {shown(path)}")


def path_of(db: sqlite3.Connection, number: int) -> str:
    """The path of a folder that is in the tree."""
    names: list[str] = []
    while number != ROOT:
        number, name = db.execute(_UP, (number,)).fetchone()
        names.append(name)
    return "/" + "/".join(reversed(names))


class Ids:
    """Numbers for the files and folders that one command makes, or for the contents."""

    def __init__(self, context: Context) -> None:
        self._next = context.revision << ID_BITS

    def mint(self) -> int:
        self._next += 1
        return self._next


def make_folders(
    db: sqlite3.Connection, spot: Spot, ids: Ids, context: Context, *, lasting: bool = False
) -> list[Folder]:
    """The folders above a spot, after those that were missing are made."""
    chain = list(spot.chain)
    for name in spot.missing:
        chain.append(make_folder(db, chain[-1].number, name, ids, context, lasting=lasting))
    return chain


def make_folder(
    db: sqlite3.Connection, parent: int, name: str, ids: Ids, context: Context, *, lasting: bool
) -> Folder:
    number = ids.mint()
    db.execute(_NEW_FOLDER, (number, parent, name, lasting, context.time_ms))
    context.counts[STATE_BYTES] += ROW_BYTES
    link(db, parent, f"{name}/", number, context)
    return Folder(number, 0, 0, int(lasting), None, None, None)


def link(db: sqlite3.Connection, parent: int, name: str, number: int, context: Context) -> None:
    db.execute(_LINK, (parent, name, number))
    context.counts[STATE_BYTES] += ROW_BYTES + len(name.encode())


def unlink(db: sqlite3.Connection, parent: int, name: str, context: Context) -> None:
    db.execute(_UNLINK, (parent, name))
    context.counts[STATE_BYTES] -= ROW_BYTES + len(name.encode())


def add_totals(db: sqlite3.Connection, chain: list[Folder], files: int, size_bytes: int) -> None:
    if files or size_bytes:
        db.executemany(_TOTALS, [(files, size_bytes, folder.number) for folder in chain])


def is_empty(db: sqlite3.Connection, folder: int) -> bool:
    return db.execute(_ANY_ENTRY, (folder,)).fetchone() is None


def drop_folder(db: sqlite3.Connection, folder: int, context: Context) -> None:
    """Forget a folder that has no entry and is none."""
    db.execute(_DROP_FOLDER, (folder,))
    context.counts[STATE_BYTES] -= ROW_BYTES


def prune(db: sqlite3.Connection, chain: list[Folder], context: Context) -> None:
    """Let folders go that came with a file and have none any more, from the deepest up."""
    for folder in reversed(chain[1:]):
        if folder.lasting or not is_empty(db, folder.number):
            return
        parent, name = db.execute(_UP, (folder.number,)).fetchone()
        unlink(db, parent, f"{name}/", context)
        drop_folder(db, folder.number, context)
