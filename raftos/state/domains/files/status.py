"""Builds the `Status` of a file or folder."""

from __future__ import annotations

import sqlite3

import msgspec

from raftos.errors import NotFound
from raftos.state.clock import wall_of
from raftos.state.domains.files.conditions import version_id
from raftos.state.domains.files.spec import copies_of
from raftos.state.domains.files.tree import Folder, find, missing, rules_of
from raftos.state.domains.files.types import Status
from raftos.state.tally import enabled_level

_FILE = f"""
SELECT bytes, lower(hex(sha256)), version, {wall_of("time_ms")}, chunks, grp, content
FROM file_versions JOIN file_contents ON id = content WHERE file = ? ORDER BY version DESC LIMIT 1
"""  # noqa: S608 - constants only
_MADE = f"SELECT {wall_of('made_ms')} FROM file_folders WHERE id = ?"  # noqa: S608


def status_of(db: sqlite3.Connection, path: str, *, with_version_id: bool = False) -> Status:
    """Return the status of the file or folder at `path`. Raises NotFound."""
    spot = find(db, path)
    if spot.folder is not None:
        (made_ms,) = db.execute(_MADE, (spot.folder.number,)).fetchone()
        return folder_status(path, [*spot.chain, spot.folder], made_ms)
    row = spot.file and db.execute(_FILE, (spot.file,)).fetchone()
    if not row:
        raise NotFound(missing(path).message)
    size_bytes, sha256, version, modified_ms, chunks, group, content = row
    return Status(
        path=path,
        kind="file",
        size_bytes=size_bytes,
        sha256=sha256,
        version=version,
        modified_ms=modified_ms,
        chunks=chunks,
        copies=copies_of(group),
        files=1,
        version_id=version_id(version, content, enabled_level(db)) if with_version_id else msgspec.UNSET,
    )


def folder_status(path: str, chain: list[Folder], made_ms: int) -> Status:
    """Return the status of the last folder in `chain`; `made_ms` is its wall-clock creation time."""
    folder = chain[-1]
    return Status(
        path=path,
        kind="folder",
        size_bytes=folder.size_bytes,
        sha256="",
        version=0,
        modified_ms=made_ms,
        chunks=0,
        copies=rules_of(chain).copies,
        files=folder.files,
        keep_ms=folder.keep_ms,
        quota_bytes=folder.quota_bytes,
    )
