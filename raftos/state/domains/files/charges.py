"""Quotas on retained bytes. Like the trash, a quota belongs to a path, so it outlasts its folder.

An old version, or a deleted folder (version 0), is charged to each quota above it until it is dropped.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from itertools import accumulate

from raftos.levels import OWN_PURGE_SINCE
from raftos.state.command import Rejected
from raftos.state.domain import Context
from raftos.state.domains.files.chunk_sizes import stored_sizes
from raftos.state.domains.files.contents import SEGMENT_BITS, hashes_in
from raftos.state.domains.files.spec import fixed_sizes, parts_of
from raftos.state.limits import shown
from raftos.state.tally import enabled_level

CURRENT = """
SELECT version, content, ifnull(bytes, 0) FROM file_versions LEFT JOIN file_contents ON id = content
WHERE file = ? ORDER BY version DESC LIMIT 1
"""
QUOTAS = "SELECT path, quota, charged FROM file_quotas WHERE quota >= 0 AND path IN"
_ADD = "UPDATE file_quotas SET charged = charged + ? WHERE path = ?"
_RELEASE = "DELETE FROM file_charges WHERE subject = ? AND version = ? RETURNING path, bytes"
_RESTORED = "SELECT version FROM file_versions WHERE file = ? AND content = ? ORDER BY version DESC LIMIT 1"
# Only 16 segments are compared, which bounds a command's work. The rest counts as changed.
_SEGMENTS = "SELECT id, bytes, hashes FROM file_segments WHERE id >= ?1 AND id < ?1 + 16"
_WRONG = """
SELECT path FROM file_quotas AS q WHERE charged <> (SELECT ifnull(sum(bytes), 0) FROM file_charges AS c
    WHERE c.path = q.path AND iif(version, (subject, version) IN (SELECT file, version FROM file_versions),
        subject IN (SELECT subject FROM file_trash)))
"""


def _quotas(db: sqlite3.Connection, path: str, context: Context) -> list[tuple[str, int, int]]:
    """Return the folder, limit and charged bytes of each retention quota at or above `path`."""
    if context.level < OWN_PURGE_SINCE:
        return []
    paths = ["/", *accumulate(f"/{part}" for part in parts_of(path))]
    return db.execute(f"{QUOTAS} ({','.join('?' * len(paths))}) ORDER BY path", paths).fetchall()


def has_quotas(db: sqlite3.Connection, context: Context) -> bool:
    """Return whether any folder has a retention quota."""
    if context.level < OWN_PURGE_SINCE:
        return False
    return db.execute("SELECT 1 FROM file_quotas WHERE quota >= 0 LIMIT 1").fetchone() is not None


def check_retained(db: sqlite3.Connection, path: str, size_bytes: int, context: Context) -> Rejected | None:
    """Reject a non-empty write under a folder whose quota on retained bytes is exceeded."""
    for folder, quota, charged in _quotas(db, path, context) if size_bytes else ():
        if charged > quota:
            usage = f"{shown(folder)} retains {charged} bytes of deleted files and old versions"
            return Rejected("limit_reached", f"{usage}, but may retain {quota}; run `raftos fs purge` on it")
    return None


def charge(
    db: sqlite3.Connection, path: str, key: tuple[int, int], size_bytes: int, context: Context
) -> None:
    """Charge retained bytes to each quota above `path`. `key` is a file or folder, and its version."""
    for folder, _, _ in _quotas(db, path, context):
        _add(db, folder, key, size_bytes)


def _add(db: sqlite3.Connection, folder: str, key: tuple[int, int], size_bytes: int) -> None:
    """Record one charge against a folder's quota on retained bytes."""
    if size_bytes > 0:
        db.execute(
            "INSERT INTO file_charges (subject, version, path, bytes) VALUES (?, ?, ?, ?)",
            (*key, folder, size_bytes),
        )
        db.execute(_ADD, (size_bytes, folder))


def release(db: sqlite3.Connection, key: tuple[int, int], context: Context, max_bytes: int = 2**63) -> None:
    """Refund up to `max_bytes` of each charge for `key`, a file or folder and its version."""
    for folder, size_bytes in (
        db.execute(_RELEASE, key).fetchall() if context.level >= OWN_PURGE_SINCE else ()
    ):
        db.execute(_ADD, (-size_bytes, folder))
        _add(db, folder, key, size_bytes - max_bytes)


def charge_write(db: sqlite3.Connection, path: str, file: int, content: int, context: Context) -> None:
    """Charge the chunks that a new `content` replaces, and refund the version that it restores.

    Call this before the content is added to the file.
    """
    if _quotas(db, path, context):
        for version, old, size_bytes in db.execute(CURRENT, (file,)).fetchall():
            kept = dict(_chunks(db, content, context))
            shared_bytes = sum(size for name, size in _chunks(db, old, context) if name in kept)
            charge(db, path, (file, version), size_bytes - shared_bytes, context)
        for (version,) in db.execute(_RESTORED, (file, content)).fetchall():
            release(db, (file, version), context)


def _chunks(db: sqlite3.Connection, content: int, context: Context) -> Iterator[tuple[bytes, int]]:
    """Yield the hash and size of each chunk in the first 16 segments of a content."""
    for segment, size_bytes, hashes in db.execute(_SEGMENTS, (content << SEGMENT_BITS,)).fetchall():
        sizes = stored_sizes(db, segment, context.level) or fixed_sizes(size_bytes)
        yield from zip(hashes_in(hashes), sizes, strict=False)


def check_charges(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each quota whose total differs from the sum of its charges."""
    for (path,) in db.execute(_WRONG) if enabled_level(db) >= OWN_PURGE_SINCE else ():
        yield f"the bytes charged to {path!r} differ from the charges of what is retained"
