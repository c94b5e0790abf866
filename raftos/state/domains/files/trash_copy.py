"""Leaves a deleted copy at the source of a move, so that the mover cannot erase what others relied on.

The copy has every retained version, and shares their contents. It is an ordinary trash entry, so the source's
grants, retention and purges apply to it. The original keeps its ids, which a mount knows as inode numbers.

One revision can name only 255 entries (`tree.ID_BITS`), so the copy takes revisions of its own.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from itertools import islice

from msgspec import UNSET, UnsetType

from raftos.state.command import Rejected
from raftos.state.domain import Context
from raftos.state.domains.files.bucket_retention import retention_ms
from raftos.state.domains.files.contents import VERSION, add_content_reference
from raftos.state.domains.files.retention import current, retain_file, retain_folder
from raftos.state.domains.files.spec import MAX_COPIED_VERSIONS, OLD_BYTES, LeaveCopy
from raftos.state.domains.files.tree import ID_BITS, Folder, Spot, entries_after, link
from raftos.state.limits import shown
from raftos.state.tally import ROW_BYTES, STATE_BYTES

ROWS_PER_VERSION = 5
"""About what is written for each: the entry, the version, its expiry and the content's references."""

_VERSION_NUMBERS = "SELECT version FROM file_versions WHERE file = ? LIMIT ?"
_ENTRIES = "SELECT name, id FROM file_entries WHERE parent = ? ORDER BY name"
_SIZES = """
SELECT content, ifnull(bytes, 0), length(headers) + ifnull(length(CAST(retired_path AS BLOB)), 0)
FROM file_versions LEFT JOIN file_contents ON id = content WHERE file = ? ORDER BY version
"""
_COPY_FILE = (
    """INSERT INTO file_versions (file, version, content, time_ms, author, headers, gap_ms, retired_path)
    SELECT ?1, version, content, time_ms, author, headers, gap_ms, retired_path
    FROM file_versions WHERE file = ?2""",
    f"""INSERT INTO file_leaving (due_ms, kind, subject, part)
    SELECT due_ms, kind, ?1, part FROM file_versions CROSS JOIN file_leaving INDEXED BY file_leaving_subject
    ON subject = file AND part = version
    WHERE file = ?2 AND kind < 2 AND kind = {VERSION} ORDER BY version, id""",  # noqa: S608 - constants only
    """INSERT INTO file_predecessors (file, predecessor, version)
    SELECT ?1, predecessor, version FROM file_predecessors WHERE file = ?2""",
)
_FOLDER_COLUMNS = """
name, files, bytes, lasting, copies, keep_ms, is_keep_chosen, quota_bytes, made_ms, mode, mtime_ns, uid, gid
"""
_COPY_FOLDER = f"""
INSERT INTO file_folders (id, parent, {_FOLDER_COLUMNS})
SELECT ?1, ifnull(?3, parent), {_FOLDER_COLUMNS} FROM file_folders WHERE id = ?2
"""  # noqa: S608 - constants only


def _keep_ms(
    db: sqlite3.Connection,
    chain: list[Folder],
    folder: Folder | None,
    context: Context,
    *,
    by_s3: bool = False,
) -> int:
    return retention_ms(db, [*chain, folder] if folder else chain, context, by_s3=by_s3)


def is_needed(
    db: sqlite3.Connection, leave_copy: LeaveCopy | UnsetType, source: Spot, target: Spot, context: Context
) -> bool:
    """Whether a move must leave a copy. A folder without files has nothing to lose."""
    if leave_copy is UNSET or (source.folder is not None and not source.folder.files):
        return False
    is_shorter = any(
        _keep_ms(db, target.chain, source.folder, context, by_s3=by_s3)
        < _keep_ms(db, source.chain, source.folder, context, by_s3=by_s3)
        for by_s3 in (False, True)
    )
    return leave_copy == "always" or is_shorter


def check(db: sqlite3.Connection, source: Spot, context: Context) -> Rejected | None:
    """Reject a copy that is too large for one command, or for the state."""
    count = sum(1 for _ in islice(_items(db, source), MAX_COPIED_VERSIONS + 1))
    if count > MAX_COPIED_VERSIONS:
        return Rejected(
            "too_large",
            f"this move must leave {shown(source.path)} restorable, which is limited to "
            f"{MAX_COPIED_VERSIONS:,} versions and folders; use `raftos fs cp -r` and `raftos fs rm -r`",
        )
    if context.counts[STATE_BYTES] >= context.most[STATE_BYTES]:
        return Rejected("no_space", "the state is full; delete something, or raise the quota `state.bytes`")
    context.expect_rows(count * ROWS_PER_VERSION)
    return None


def _items(db: sqlite3.Connection, source: Spot) -> Iterator[object]:
    """Yield something for each folder and version that a copy would have."""
    entries = entries_after(db, source.folder.number, "") if source.folder else [(source.name, source.file)]
    for name, subject in entries:
        if name.endswith("/"):
            yield name
        else:
            yield from db.execute(_VERSION_NUMBERS, (subject, MAX_COPIED_VERSIONS + 1)).fetchall()


def leave(db: sqlite3.Connection, source: Spot, author: str, context: Context) -> int:
    """Put a copy of `source` in the trash at its path, and return the id of that deletion."""
    copier = _Copier(db, context)
    keep_ms = _keep_ms(db, source.chain, source.folder, context)
    if source.folder is None:
        assert source.file is not None
        file = copier.copy_file(source.file)
        retain_file(db, source.path, file, author, keep_ms, context, context.revision)
    else:
        folder = copier.copy_folder(source.folder.number)
        retain_folder(db, source.path, folder, source.folder.size_bytes, keep_ms, context)
    deletion = context.revision
    context.revision += 1
    return deletion


class _Copier:
    """Copies files and folders that are not linked into the tree."""

    def __init__(self, db: sqlite3.Connection, context: Context) -> None:
        self._db = db
        self._context = context
        self._last_id = context.revision << ID_BITS

    def _mint(self) -> int:
        self._last_id += 1
        if self._last_id >> ID_BITS > self._context.revision:
            self._context.revision += 1
            self._last_id += 1
        return self._last_id

    def copy_file(self, original: int) -> int:
        """Copy a file with its versions, and return the id of the copy."""
        counts = self._context.counts
        copy = self._mint()
        for statement in _COPY_FILE:
            self._db.execute(statement, (copy, original))
        for content, size_bytes, text_bytes in self._db.execute(_SIZES, (copy,)).fetchall():
            if content:
                add_content_reference(self._db, content)
            counts[STATE_BYTES] += ROW_BYTES + text_bytes
            counts[OLD_BYTES] += size_bytes
        counts[OLD_BYTES] -= current(self._db, copy).size_bytes  # The deletion counts the newest version.
        return copy

    def copy_folder(self, original: int) -> int:
        """Copy a folder with its subtree, and return the id of the copy."""
        top = self._copy_row(original, None)
        pending = [(original, top)]  # Moves can nest folders more deeply than Python can recurse.
        while pending:
            folder, copy = pending.pop()
            for name, subject in self._db.execute(_ENTRIES, (folder,)).fetchall():
                if name.endswith("/"):
                    child = self._copy_row(subject, copy)
                    pending.append((subject, child))
                else:
                    child = self.copy_file(subject)
                link(self._db, copy, name, child, self._context)
        return top

    def _copy_row(self, folder: int, parent: int | None) -> int:
        copy = self._mint()
        self._db.execute(_COPY_FOLDER, (copy, folder, parent))
        self._context.counts[STATE_BYTES] += ROW_BYTES
        return copy
