"""Restores a version of a file, including a deleted file whose path another file has taken.

History moves with a file. After `rm /a` and `mv /b /a`, the versions of `/a` are those of the former `/b`,
and only the list of deleted files has the **displaced** file.
"""

from __future__ import annotations

from contextlib import suppress

from raftos.client.core import Core
from raftos.errors import Conflict, LimitReached, NotFound
from raftos.state.domains.files import (
    DeletedFile,
    DeletedFiles,
    ListDeleted,
    Log,
    Restore,
    RestoreItem,
    RestoreMany,
    RestoreOutcomes,
    Stat,
    Status,
    Versions,
)


async def restore_version(core: Core, path: str, version: int, to: str | None) -> Status:
    """Restore a version from a path's history, or a displaced file; implements `AsyncFiles.restore`."""
    command = Restore(path, version, to)
    command.validate()
    current: int | str = 0
    with suppress(NotFound):
        current = (await core.query(Stat(path), Status)).condition
    page = await core.query(ListDeleted(path), DeletedFiles)
    deleted = [each for each in page.items if each.path == path]
    # Without a current file, the path's history is that of the latest deletion.
    displaced = [each for each in deleted[0 if current else 1 :] if each.version == version]
    if not displaced:
        return await core.command(command, Status)
    if len(displaced) > 1 or await _is_in_history(core, path, version):
        raise Conflict(
            f"several files at {path!r} have had a version {version}; choose one with `raftos fs restore "
            "--at TIME --to PATH`, by its time in `raftos fs ls --deleted` or `raftos fs log`"
        )
    return await _restore_displaced(core, displaced[0], to or path, expect_version=0 if to else current)


async def _is_in_history(core: Core, path: str, version: int) -> bool:
    with suppress(NotFound, Conflict):
        page = await core.query(Log(path, before=version + 1, limit=1), Versions)
        return any(each.version == version and not each.deleted for each in page.items)
    return False


async def _restore_displaced(core: Core, file: DeletedFile, to: str, *, expect_version: int | str) -> Status:
    item = RestoreItem(
        path=file.path,
        to=to,
        deletion=file.deletion,
        subject=file.subject,
        version=file.version,
        expect_version=expect_version,
    )
    [outcome] = (await core.command(RestoreMany((item,)), RestoreOutcomes)).outcomes
    if outcome == "not_retained":
        raise NotFound(f"version {file.version} of {file.path!r} has expired or was purged")
    if outcome == "over_quota":
        raise LimitReached(f"{to!r} would exceed a folder's quota; raise that with `raftos fs set`")
    if outcome != "ok":
        raise Conflict(f"{to!r} exists or has just changed; restore the file to another path")
    return await core.query(Stat(to), Status)
