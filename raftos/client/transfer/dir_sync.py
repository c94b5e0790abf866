"""Synchronizes a local directory to the file store."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Container, Mapping
from contextlib import suppress
from hashlib import file_digest
from pathlib import Path

import msgspec

from raftos.client.transfer.remote import RemoteFiles
from raftos.client.transfer.upload import Progress
from raftos.errors import InvalidInput, NotFound, RaftosError, error_for
from raftos.state.domains.files import Entry

Repair = Callable[[Mapping[str, Path]], Awaitable[tuple[int, int]]]


class Skipped(msgspec.Struct, frozen=True):
    """A local entry that cannot be stored, by its local path."""

    path: str
    reason: str


class Synced(msgspec.Struct, frozen=True):
    """Counts of sent, unchanged and deleted files, the bytes transferred, and skipped entries."""

    sent: int
    same: int
    deleted: int
    sent_bytes: int
    skipped: tuple[Skipped, ...] = ()


class LocalTree:
    """A local folder's entries, by their remote paths under `root`. Blocks; raises InvalidInput, OSError.

    A symbolic link to a file counts as that file. Other links and special files are skipped.
    """

    def __init__(self, folder: Path, root: str) -> None:
        if not folder.is_dir():
            raise InvalidInput(f"{folder} is not a directory; `put` stores one file")
        self.files: dict[str, Path] = {}
        self.folders: set[str] = set()
        self.skipped: dict[str, Skipped] = {}
        pending = [(root, folder)]
        while pending:
            above, folder = pending.pop()
            self.folders.add(above)
            with os.scandir(folder) as listing:
                entries = sorted(map(Path, listing))
            for entry in entries:
                path = f"{above}/{entry.name}"
                if entry.is_file():
                    self.files[path] = entry
                elif entry.is_dir() and not entry.is_symlink():
                    pending.append((path, entry))
                else:
                    self.skipped[path] = Skipped(str(entry), _reason(entry))

    @property
    def empty_folders(self) -> set[str]:
        """The folders that storing the files does not create."""
        return self.folders - {path.rpartition("/")[0] for path in (*self.files, *self.folders)} - {""}


def _reason(entry: Path) -> str:
    if entry.is_dir():
        return "a symbolic link to a folder"
    return "a broken symbolic link" if entry.is_symlink() and not entry.exists() else "not a regular file"


def _is_within(path: str, roots: Container[str]) -> bool:
    """Whether a path is one of the roots, or beneath one."""
    while path and path not in roots:
        path = path.rpartition("/")[0]
    return bool(path)


async def synchronize(
    files: RemoteFiles, local: Path, remote: str, *, repair: Repair, delete: bool, progress: Progress | None
) -> Synced:
    """As `AsyncFiles.sync`. Deletes only after every file that nothing obstructs has been sent."""
    here = await asyncio.to_thread(LocalTree, local, remote.rstrip("/"))
    there: dict[str, Entry] = {}
    try:
        there = {found.path: found.entry async for found in files.tree(remote)}
    except NotFound:
        await files.mkdir(remote)
    stored = {path: entry for path, entry in there.items() if entry.kind == "file"}
    same = {path for path, equal in (await _compare(files, here.files, stored)).items() if equal}
    extra = {
        path: entry
        for path, entry in there.items()
        if delete
        and path not in (here.files if entry.kind == "file" else here.folders)
        and not _is_within(path, here.skipped)
    }
    changed = [(path, file) for path, file in here.files.items() if path not in same]
    repaired, sent_bytes = await repair({path: here.files[path] for path in same})
    sent_bytes += await _send(files, [each for each in changed if not _is_within(each[0], extra)], progress)
    await _delete(files, extra)
    sent_bytes += await _send(files, [each for each in changed if _is_within(each[0], extra)], progress)
    # Deleting a folder's last file may have removed the folder too.
    present = set() if extra else there.keys() - stored.keys()
    await asyncio.gather(*map(files.mkdir, here.empty_folders - present))
    deleted, skipped = len(extra.keys() & stored.keys()), tuple(here.skipped.values())
    return Synced(len(changed) + repaired, len(same) - repaired, deleted, sent_bytes, skipped)


async def _send(files: RemoteFiles, items: list[tuple[str, Path]], progress: Progress | None) -> int:
    """Send all files that can be sent, then raise the first error, if any; returns the bytes sent."""
    outcomes = await files.put_many(items, progress=progress)
    if failed := [outcome for outcome in outcomes if isinstance(outcome, RaftosError)]:
        others = f" (and {len(failed) - 1} more files that were not sent)" if len(failed) > 1 else ""
        raise error_for(failed[0].code, failed[0].message + others, failed[0].leader)
    return sum(each.sent_bytes for each in outcomes if not isinstance(each, RaftosError))


async def _delete(files: RemoteFiles, entries: Mapping[str, Entry]) -> None:
    """Delete entries one by one, so that files written since the listing survive."""
    versions = {path: entry.version for path, entry in entries.items() if entry.kind == "file"}
    await asyncio.gather(*(files.rm(path, expect_version=version) for path, version in versions.items()))
    for path in sorted(entries.keys() - versions.keys(), reverse=True):
        with suppress(NotFound):  # It was removed with its last file.
            await files.rm(path, expect_version=0)


async def _compare(files: RemoteFiles, here: dict[str, Path], there: dict[str, Entry]) -> dict[str, bool]:
    """Whether each file that is on both sides is the same."""
    readers = asyncio.Semaphore(os.cpu_count() or 1)

    async def one(path: str) -> bool:
        async with readers:
            digest = await asyncio.to_thread(_sha256_of, here[path], there[path].size_bytes)
        return bool(digest) and digest == (await files.status(path)).sha256

    both = [path for path in here if path in there]
    return dict(zip(both, await asyncio.gather(*map(one, both)), strict=True))


def _sha256_of(file: Path, size_bytes: int) -> str:
    """The SHA-256 of a file of this size; empty for one of another, or that cannot be read."""
    with suppress(OSError):  # The upload hits the same error and continues with other files.
        if file.stat().st_size == size_bytes:
            with file.open("rb") as opened:
                return file_digest(opened, "sha256").hexdigest()
    return ""
