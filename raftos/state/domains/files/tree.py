"""The directory tree: path lookup, folder totals and policies, and linking and unlinking entries.

An entry maps a name in a folder to the id of a file or folder. A folder's entry name ends in `/`, so that
entries sort in the order in which S3 lists keys. `a` and `a/` never both exist.

Every folder counts the files and bytes beneath it, so a quota check reads one row per ancestor. The `find`
and `check_` functions only read; the others write, after the command has been validated.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from raftos.levels import BUCKET_RULES_SINCE, INODES_SINCE
from raftos.state.command import Rejected
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context
from raftos.state.domains.files.spec import COPIES, KEEP_MS, parts_of
from raftos.state.limits import shown
from raftos.state.tally import ROW_BYTES, STATE_BYTES

ROOT = 0
ID_BITS = 8
"""The width of the counter in the id of a file, folder or file content. An id is `revision << ID_BITS |
counter`, where `revision` is that of the creating command. One command can therefore create up to 255 files
or folders, and 255 file contents.
"""

_NEXT_ENTRY = "SELECT name, id FROM file_entries WHERE parent = ? AND name > ? ORDER BY name LIMIT 1"
_ENTRY = "SELECT id FROM file_entries WHERE parent = ? AND name = ?"
_FOLDER = "SELECT id, files, bytes, lasting, copies, keep_ms, quota_bytes FROM file_folders WHERE id = ?"
_STEP = """
SELECT id, files, bytes, lasting, copies, keep_ms, quota_bytes FROM file_entries JOIN file_folders USING (id)
WHERE file_entries.parent = ?1 AND file_entries.name = ?2
"""
# Look up a name both as a file and as a folder. `UNION ALL` is used because `name IN (...)` takes twice as
# long.
_EITHER = f"""
SELECT id, NULL, 0, 0, 0, 0, 0 FROM file_entries WHERE parent = ?1 AND name = ?3 UNION ALL {_STEP}
"""  # noqa: S608 - constants only
_TOTALS = "UPDATE file_folders SET files = files + ?, bytes = bytes + ? WHERE id = ?"
_LINK = "INSERT INTO file_entries (parent, name, id) VALUES (?, ?, ?)"
_INODE = "SELECT inode FROM file_entries WHERE parent = ? AND name = ?"
_TOUCH = "UPDATE file_folders SET changed_us = ?1 WHERE id = ?2 AND changed_us IS NOT ?1"
_UNLINK = "DELETE FROM file_entries WHERE parent = ? AND name = ?"
_NEW_FOLDER = """
INSERT INTO file_folders (id, parent, name, files, bytes, lasting, made_ms) VALUES (?, ?, ?, 0, 0, ?, ?)
"""
_DROP_FOLDER = "DELETE FROM file_folders WHERE id = ?"
_RULES_BYTES = "SELECT length(body) FROM file_rules WHERE folder = ?"
_ANY_ENTRY = "SELECT 1 FROM file_entries WHERE parent = ? LIMIT 1"
_UP = "SELECT parent, name FROM file_folders WHERE id = ?"


class Folder(msgspec.Struct, gc=False):
    """A folder's database row: its id, the file count and size of its subtree, and its own settings."""

    number: int
    files: int
    size_bytes: int
    lasting: int
    """Whether the folder persists when empty, because it was created explicitly or has a policy."""
    copies: int | None
    keep_ms: int | None
    quota_bytes: int | None


class Spot(NamedTuple):
    """A resolved path: its ancestor folders, and the file or folder that it names, if any."""

    path: str
    chain: list[Folder]
    """The ancestor folders that exist, from the root down."""
    missing: list[str]
    """The names of the path's ancestor folders that do not exist yet, from the top down."""
    name: str
    """The last component of the path; empty for the root."""
    file: int | None = None
    folder: Folder | None = None
    obstacle: str = ""
    """The path of an ancestor that is a file instead of a folder; empty if there is none."""

    @property
    def exists(self) -> bool:
        return self.file is not None or self.folder is not None


def find(db: sqlite3.Connection, path: str, root: int = ROOT) -> Spot:
    """Look up `path` in the directory tree. To search a deleted folder instead, pass its id as `root`."""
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
    """Resolve the last component `name` of a path whose ancestor folders `chain` are known."""
    # One statement looks for both a file and a folder, for speed: every write runs this lookup.
    row = db.execute(_EITHER, (chain[-1].number, f"{name}/", name)).fetchone()
    if row is None:
        return Spot(path, chain, [], name)
    number, files, _, _, _, _, _ = row
    if files is None:
        return Spot(path, chain, [], name, file=number)
    return Spot(path, chain, [], name, folder=Folder(*row))


def folder_of(db: sqlite3.Connection, number: int) -> Folder:
    return Folder(*db.execute(_FOLDER, (number,)).fetchone())


def entries_after(db: sqlite3.Connection, folder: int, after: str) -> Iterator[tuple[str, int]]:
    """The entries under a folder that follow the relative path `after`, depth first."""
    *above, last = after.split("/")
    stack = []
    prefix = ""
    for part in above:
        stack.append((folder, prefix, f"{part}/"))
        if (row := db.execute(_ENTRY, (folder, f"{part}/")).fetchone()) is None:
            break
        folder = row[0]
        prefix = f"{prefix}{part}/"
    else:
        stack.append((folder, prefix, last))
    while stack:
        folder, prefix, last = stack.pop()
        if row := db.execute(_NEXT_ENTRY, (folder, last)).fetchone():
            name, number = row
            stack.append((folder, prefix, name))
            if name.endswith("/"):
                stack.append((number, prefix + name, ""))
            yield prefix + name, number


class Rules(NamedTuple):
    """A folder's effective replication factor, retention and remaining quota, given its ancestors."""

    copies: int
    keep_ms: int
    room_bytes: int | None


def rules_of(chain: list[Folder]) -> Rules:
    """Return the effective policy of the last folder in `chain`, which starts at the root."""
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


def check_ancestors(spot: Spot) -> Rejected | None:
    """Return a `conflict` if one of the path's ancestors is a file."""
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
    """Return a rejection if adding `more_bytes` would exceed the quota of a folder in `chain`."""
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
    """Return the path of a folder, which must not be in the trash."""
    names: list[str] = []
    while number != ROOT:
        number, name = db.execute(_UP, (number,)).fetchone()
        names.append(name)
    return "/" + "/".join(reversed(names))


class Ids:
    """Allocates unique ids for the files, folders or file contents that one command creates."""

    def __init__(self, context: Context) -> None:
        self._next = context.revision << ID_BITS

    def mint(self) -> int:
        """Return the next unused id."""
        self._next += 1
        return self._next


def make_folders(
    db: sqlite3.Connection, spot: Spot, ids: Ids, context: Context, *, lasting: bool = False
) -> list[Folder]:
    """Create the missing ancestors of a path, and return all its ancestors from the root down."""
    chain = list(spot.chain)
    for name in spot.missing:
        chain.append(make_folder(db, chain[-1].number, name, ids, context, lasting=lasting))
    return chain


def make_folder(
    db: sqlite3.Connection, parent: int, name: str, ids: Ids, context: Context, *, lasting: bool
) -> Folder:
    """Create an empty folder in `parent`. A `lasting` one persists when empty."""
    number = ids.mint()
    db.execute(_NEW_FOLDER, (number, parent, name, lasting, context.time_ms))
    context.counts[STATE_BYTES] += ROW_BYTES
    link(db, parent, f"{name}/", number, context)
    return Folder(
        number=number,
        files=0,
        size_bytes=0,
        lasting=int(lasting),
        copies=None,
        keep_ms=None,
        quota_bytes=None,
    )


def link(
    db: sqlite3.Connection, parent: int, name: str, number: int, context: Context, inode: int | None = None
) -> None:
    """Add an entry to a folder. `inode` is its inode number, if that is not the id `number`."""
    if inode is None:
        db.execute(_LINK, (parent, name, number))
    else:
        db.execute(
            "INSERT INTO file_entries (parent, name, id, inode) VALUES (?, ?, ?, ?)",
            (parent, name, number, inode),
        )
    _touch(db, parent, context)
    context.counts[STATE_BYTES] += ROW_BYTES + len(name.encode())


def unlink(db: sqlite3.Connection, parent: int, name: str, context: Context) -> None:
    """Remove an entry from a folder, without deleting the file or folder that it names."""
    db.execute(_UNLINK, (parent, name))
    _touch(db, parent, context)
    context.counts[STATE_BYTES] -= ROW_BYTES + len(name.encode())


def inode_of(db: sqlite3.Connection, spot: Spot, context: Context) -> int | None:
    """A file's inode number, if that is not its id."""
    row = context.level >= INODES_SINCE and db.execute(_INODE, (spot.chain[-1].number, spot.name)).fetchone()
    return row[0] if row else None


def change_time_us(context: Context) -> int:
    """Return the modification time for a folder that this command changes.

    It differs for commands of the same millisecond.
    """
    return context.wall_of(context.time_ms) * 1000 + context.revision % 1000


def _touch(db: sqlite3.Connection, folder: int, context: Context) -> None:
    """Set a folder's change time to that of the current command."""
    if context.level >= INODES_SINCE:
        db.execute(_TOUCH, (change_time_us(context), folder))


def add_totals(db: sqlite3.Connection, chain: list[Folder], files: int, size_bytes: int) -> None:
    """Add to the file and byte counts of each folder in `chain`."""
    if files or size_bytes:
        db.executemany(_TOTALS, [(files, size_bytes, folder.number) for folder in chain])


def is_empty(db: sqlite3.Connection, folder: int) -> bool:
    return db.execute(_ANY_ENTRY, (folder,)).fetchone() is None


def drop_folder(db: sqlite3.Connection, folder: int, context: Context) -> None:
    """Delete the row of a folder that is empty and already unlinked."""
    db.execute(_DROP_FOLDER, (folder,))
    context.counts[STATE_BYTES] -= ROW_BYTES
    drop_rules(db, folder, context)


def drop_rules(db: sqlite3.Connection, folder: int, context: Context) -> None:
    """Delete a folder's CORS and lifecycle rules, if it has any."""
    if context.level >= BUCKET_RULES_SINCE and (row := db.execute(_RULES_BYTES, (folder,)).fetchone()):
        db.execute("DELETE FROM file_rules WHERE folder = ?", (folder,))
        context.counts[STATE_BYTES] -= row[0]


def keep_parent(db: sqlite3.Connection, chain: list[Folder], _context: Context) -> None:
    """Make the last folder of `chain` persist if it is now empty."""
    if not chain[-1].lasting and is_empty(db, chain[-1].number):
        db.execute("UPDATE file_folders SET lasting = 1 WHERE id = ?", (chain[-1].number,))
