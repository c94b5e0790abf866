"""Keeps the local files that a sync replaces or deletes, because the cluster may no longer have them.

A trash has one directory for each run, with the files under their former names. That is named `TIME` while
the run lasts, and then `TIME-BYTES`. The methods block.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
import threading
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from raftos.client.files.dir_sync.disks import top_of
from raftos.client.files.hash_cache import cache_folder
from raftos.common.durable import sync_paths

KEEP = timedelta(days=30)
"""Long enough to notice a loss after a holiday."""
SHARE = 0.1
"""Of the space that would be free without the trash, the runs before the latest may take this share."""
COPY_SHARE = 0.5
"""Of the free space, one run may copy this share from other disks, so that it never fills this one."""
ABANDONED = timedelta(days=1)
"""A run without a size may be in progress, in a sync of another directory, until it has this age."""
BLOCK_BYTES = 4096
"""About what a small file takes on a disk."""
_TIME = "%Y%m%dT%H%M%S.%f%z"
_RUN = re.compile(r"(\d{8}T\d{6}\.\d{6}Z)(?:-(\d+))?")


def home_trash() -> Path:
    """Return the trash of the directories without a marker."""
    return cache_folder() / "trash"


class Trash:
    """The trash of one run. `folders` has the trash of each disk that has its own, by its top."""

    def __init__(self, folders: Mapping[str, Path]) -> None:
        self._folders = folders
        self._name = datetime.now(UTC).strftime(_TIME).replace("+0000", "Z")
        self._kept_bytes: dict[Path, int] = {}
        """The size of each of this run's directories."""
        self._room_bytes: dict[Path, float] = {}
        """What may still be copied into each."""
        self._lock = threading.Lock()

    def keep(self, name: str, path: Path) -> None:
        """Keep a file that is about to be replaced or deleted. Raises OSError, and then it must stay."""
        top = top_of(name, self._folders)
        folder = self._folders[top]
        try:
            with self._lock:
                self._add(self._open_run(folder), name[len(top) + 1 :], path)
        except OSError as error:
            raise OSError(
                error.errno,
                f"cannot keep the file in the trash {folder} ({error.strerror}); to replace or delete it "
                "anyway, add --no-trash",
                str(path),
            ) from error

    def _open_run(self, folder: Path) -> Path:
        run = folder / self._name
        if run not in self._kept_bytes:
            with suppress(FileExistsError):
                folder.mkdir()
                with suppress(OSError):  # The users of a shared marker share its trash.
                    shutil.copymode(folder.parent, folder)
            run.mkdir(0o700, exist_ok=True)  # A file's own directory may have been private.
            _prune(folder)
            self._kept_bytes[run] = 0
            self._room_bytes[run] = COPY_SHARE * shutil.disk_usage(folder).free
        return run

    def _add(self, run: Path, name: str, path: Path) -> None:
        kept = run / name
        if os.path.lexists(kept):  # The replacement has failed, and is being repeated.
            return
        kept.parent.mkdir(parents=True, exist_ok=True)
        size_bytes = max(path.lstat().st_size, BLOCK_BYTES)
        try:
            _link_or_move(path, kept)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            if size_bytes > self._room_bytes[run]:
                raise OSError(errno.ENOSPC, "it is on another disk, which would fill up") from None
            _copy(path, kept)
            self._room_bytes[run] -= size_bytes
        self._kept_bytes[run] += size_bytes

    def close(self, *, prunes: bool) -> tuple[str, ...]:
        """Return the directories with this run's files. With `prunes`, also apply each trash's bounds."""
        paths = []
        for run, size_bytes in self._kept_bytes.items():
            if not size_bytes:
                shutil.rmtree(run, ignore_errors=True)
                continue
            try:
                paths.append(run.rename(f"{run}-{size_bytes}"))
            except OSError:
                paths.append(run)
        # The directory may have used the one in `RAFTOS_HOME` before it got its own.
        for folder in {*self._folders.values(), home_trash()} if prunes else ():
            with suppress(OSError):
                _prune(folder)
        return tuple(map(str, paths))


def _link_or_move(path: Path, kept: Path) -> None:
    try:  # With a link, the file's own name is never missing.
        os.link(path, kept, follow_symlinks=False)
    except (OSError, NotImplementedError):
        path.rename(kept)


def _copy(path: Path, kept: Path) -> None:
    try:
        shutil.copy2(path, kept, follow_symlinks=False)
        sync_paths([kept.parent] if kept.is_symlink() else [kept, kept.parent])
    except OSError:
        kept.unlink(missing_ok=True)
        raise


def _prune(folder: Path) -> None:
    """Delete the runs that are too old, and those before the latest that do not fit beside newer ones."""
    now = datetime.now(UTC)
    runs = [found for each in sorted(folder.iterdir(), reverse=True) if (found := _RUN.fullmatch(each.name))]
    room_bytes = SHARE * (shutil.disk_usage(folder).free + sum(int(run[2] or 0) for run in runs))
    for run in runs:
        age = now - datetime.strptime(run[1], _TIME)  # noqa: DTZ007 - the format has a zone
        if age <= KEEP:
            if run is runs[0] or (run[2] is None and age < ABANDONED):
                continue
            size_bytes = int(run[2] or _measure(folder / run[0]))
            if size_bytes <= room_bytes:
                room_bytes -= size_bytes
                continue
        shutil.rmtree(folder / run[0], ignore_errors=True)  # It may be another user's.


def _measure(run: Path) -> int:
    return sum(each.lstat().st_size for each in run.rglob("*"))
