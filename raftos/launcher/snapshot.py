"""Lists a job's checkpoint and output directories, and keeps their files readable while they are packed.

Files are held open, because a new hard link changes a file's ctime, and so makes the job's own `tar` fail.
"""

from __future__ import annotations

import errno
import os
import resource
import shutil
import stat
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

from raftos.launcher.api import JobError
from raftos.launcher.layout import CHECKPOINT_FOLDER, OUTPUT_FOLDER, PROGRAM
from raftos.launcher.stamps import Stamp, stamp_of

ROOTS = (CHECKPOINT_FOLDER, OUTPUT_FOLDER)
"""The directories in a task's scratch directory that make up a checkpoint."""
RESERVED_DESCRIPTORS = 64
"""For the launcher's pipes, connections and packs."""
LISTING_TRIES = 50
"""Enough to outlast a burst of new or renamed files."""
EXACT_TRIES = 3
"""After these, files may grow while they are listed, because a log may never rest."""


class BusyError(JobError):
    """A file changed while the directories were copied."""

    def __init__(self, name: str) -> None:
        super().__init__(f"a process is still writing {name!r}")
        self.name = name


class Snapshot(NamedTuple):
    """The directories, links and regular files in ROOTS, by their paths in the scratch directory."""

    stats: dict[str, os.stat_result]
    links: dict[str, str]
    """The target of each symbolic link."""
    contents: dict[str, Path]
    """Where each regular file that may have changed can be read."""
    unchanged: dict[str, Path]
    """Likewise for the others, which are not held."""
    is_copy: bool = False
    """Whether `contents` has copies, which the job cannot change."""


class OpenInodes:
    """Keeps files readable after a rename or deletion, while descriptors suffice."""

    def __init__(self) -> None:
        self._descriptors: dict[Path, int] = {}
        self._limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0] - RESERVED_DESCRIPTORS

    def hold(self, file: Path) -> Path | None:
        """Return a path that stays with this inode, or None if no descriptor is left. Raises OSError."""
        if len(self._descriptors) >= self._limit:
            return None
        descriptor = os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        held = Path(f"/proc/self/fd/{descriptor}")
        self._descriptors[held] = descriptor
        return held

    def release(self, held: Path) -> None:
        os.close(self._descriptors.pop(held))

    def close(self) -> None:
        for held in list(self._descriptors):
            self.release(held)


def scan(scratch: Path, stored: Mapping[str, Stamp]) -> Snapshot:
    """Describe the live files. One that still has its stamp in `stored` is unchanged. Raises OSError."""
    found = Snapshot(stats={}, links={}, contents={}, unchanged={})
    for root in ROOTS:
        with suppress(FileNotFoundError):  # A program may empty a directory by deleting it.
            found.stats[root] = (scratch / root).stat()
    pending = list(reversed(found.stats))  # Outputs last: a growing record of progress is never ahead.
    while pending:
        parent = pending.pop()
        directory = scratch / parent
        with os.scandir(directory) as entries:
            for entry in entries:
                name = f"{parent}/{entry.name}"
                path = directory / entry.name
                status = entry.stat(follow_symlinks=False)
                if stat.S_ISLNK(status.st_mode):
                    path = _resolve_link(scratch, name, found.links)
                    status = path.lstat()
                if stat.S_ISDIR(status.st_mode):
                    pending.append(name)
                elif stat.S_ISREG(status.st_mode):
                    files = found.unchanged if stored.get(name) == stamp_of(status) else found.contents
                    files[name] = path
                elif name not in found.links:  # A socket or pipe has no state.
                    continue
                found.stats[name] = status
    return found


def changed_names(before: Snapshot, after: Snapshot) -> set[str]:
    return {name for name, *_ in _stamps(before) ^ _stamps(after)}


def _stamps(snapshot: Snapshot) -> set[tuple[str, Stamp, str | None]]:
    # Both scans can miss a file that is being renamed, which then shows only in its directory's time.
    return {(name, stamp_of(found), snapshot.links.get(name)) for name, found in snapshot.stats.items()}


def _resolve_link(scratch: Path, name: str, links: dict[str, str]) -> Path:
    """Add a link to `links` and return its path, or return the file to store in its place.

    That is an output's target outside ROOTS, which the next attempt would lack.
    """
    path = scratch / name
    text = os.readlink(path)  # noqa: PTH115 - Path would normalize it
    if name.startswith(f"{OUTPUT_FOLDER}/"):
        named = path.parent / text
        target = Path(os.path.realpath(named.parent), named.name)  # It may be a link that the job moves on.
        if any(target.is_relative_to((scratch / root).resolve()) for root in ROOTS):
            text = os.path.relpath(target, path.parent.resolve())  # The next attempt may have another path.
        elif target.is_file():
            _warn_of_copy(name.partition("/")[2])
            return target.resolve()
    links[name] = text
    return path


@cache
def _warn_of_copy(name: str) -> None:
    sys.stderr.write(
        f"{PROGRAM}: warning: the output {name!r} is a link, but would resume as a copy; "
        "create it in every attempt, as with `ln -sf`\n"
    )


def data_ranges(descriptor: int, start: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each part of a file, between two offsets, that is not a hole."""
    while start < end:
        try:
            data = os.lseek(descriptor, start, os.SEEK_DATA)
            start = min(os.lseek(descriptor, data, os.SEEK_HOLE), end)
        except OSError as error:
            if error.errno == errno.ENXIO:  # No data follows.
                return
            raise
        if data < start:
            yield data, start


@contextmanager
def temporary_directory(path: Path) -> Iterator[Path]:
    path.mkdir()
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)


@contextmanager
def held_snapshot(scratch: Path, stored: Mapping[str, Stamp]) -> Iterator[Snapshot]:
    """Yield the directories as they were at one moment. Their files can still change in place.

    A single listing could have another worker's record of an item, but not the item's output.
    Raises BusyError, OSError.
    """
    with closing(OpenInodes()) as inodes:
        for tries in range(LISTING_TRIES):
            try:
                snapshot = scan(scratch, stored)
                held = {name: inodes.hold(file) or file for name, file in snapshot.contents.items()}
                after = scan(scratch, stored)
                changed = changed_names(snapshot, after)
                if tries >= EXACT_TRIES:
                    changed = {name for name in changed if not _has_grown(name, snapshot, after)}
            except FileNotFoundError as error:  # It was renamed or deleted meanwhile.
                changed = {os.path.relpath(error.filename, scratch)}
            if not changed:
                yield snapshot._replace(contents=held)
                return
            inodes.close()
    raise BusyError(max(changed))  # A file sorts after its directory, which changes with it.


def _has_grown(name: str, before: Snapshot, after: Snapshot) -> bool:
    if name not in before.contents or name not in after.contents:
        return False
    old = before.stats[name]
    new = after.stats[name]
    return os.path.samestat(old, new) and new.st_size > old.st_size
