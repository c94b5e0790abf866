"""Fixes the entries of a checkpoint directory, so that they can be packed while the program replaces them.

Files are held open, because a new hard link changes a file's ctime, and so makes the job's own `tar` fail.
"""

from __future__ import annotations

import hashlib
import os
import resource
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from raftos.launcher.api import JobError
from raftos.launcher.files import Listing, listing_of

RESERVED_DESCRIPTORS = 64
"""For the launcher's pipes, connections and archives."""
BLOCK_BYTES = 1 << 20


class BusyError(JobError):
    """A file changed while the directory was copied."""

    def __init__(self, name: str) -> None:
        super().__init__(f"a process is still writing {name!r}")
        self.name = name


class Snapshot(NamedTuple):
    """A directory's entries, by their relative paths."""

    top: os.stat_result
    stats: dict[str, os.stat_result]
    links: dict[str, str]
    """The target of each symbolic link."""
    contents: dict[str, Path]
    """Where each regular file can be read."""

    def listing(self) -> Listing:
        return {
            name: None if stat.S_ISDIR(found.st_mode) else (found.st_size, found.st_mtime_ns)
            for name, found in self.stats.items()
        }

    def digest(self) -> bytes:
        """Hash what a listing does not show: modes, targets and contents. Raises OSError."""
        digest = hashlib.sha256()
        for name in sorted(self.stats):
            digest.update(ascii((name, self.stats[name].st_mode, self.links.get(name))).encode())
            if name in self.contents:
                with self.contents[name].open("rb") as file:
                    while block := file.read(BLOCK_BYTES):
                        digest.update(block)
        return digest.digest()

    def require_unchanged(self) -> None:
        """Raise BusyError if a held file has been written since it was listed."""
        for name in sorted(self.contents):
            before = self.stats[name]
            now = self.contents[name].stat()
            if (now.st_size, now.st_mtime_ns) != (before.st_size, before.st_mtime_ns):
                raise BusyError(name)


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


def scan(directory: Path) -> Snapshot:
    """Describe the directory with its live files. Unlike `listing_of`, it raises OSError."""
    found = Snapshot(top=directory.stat(), stats={}, links={}, contents={})
    pending = [""]
    while pending:
        prefix = pending.pop()
        with os.scandir(directory / prefix) as entries:
            for entry in entries:
                name = prefix + entry.name
                found.stats[name] = entry.stat(follow_symlinks=False)
                mode = found.stats[name].st_mode
                if stat.S_ISDIR(mode):
                    pending.append(f"{name}/")
                elif stat.S_ISLNK(mode):
                    found.links[name] = os.readlink(entry.path)  # noqa: PTH115 - Path would normalize it
                elif stat.S_ISREG(mode):
                    found.contents[name] = Path(entry.path)
    return found


@contextmanager
def workspace(directory: Path) -> Iterator[tuple[Path, OpenInodes]]:
    """Yield an empty directory beside `directory`, and a holder of files. Both are released at the end."""
    scratch = directory.with_suffix(".snapshot")
    scratch.mkdir()
    inodes = OpenInodes()
    try:
        yield scratch, inodes
    finally:
        inodes.close()
        shutil.rmtree(scratch, ignore_errors=True)


@contextmanager
def held_snapshot(directory: Path, listing: Listing) -> Iterator[Snapshot]:
    """Yield the directory as it is listed. Its files can still change in place. Raises BusyError, OSError."""
    with workspace(directory) as (scratch, inodes):
        try:
            snapshot = scan(directory)
            for number, (name, file) in enumerate(list(snapshot.contents.items())):
                held = inodes.hold(file)
                if held is None:
                    held = scratch / str(number)
                    held.hardlink_to(file)
                snapshot.contents[name] = held
        finally:
            require_equal(listing_of(directory), listing)
        require_equal(snapshot.listing(), listing)
        yield snapshot


def require_equal(found: Listing, expected: Listing) -> None:
    """Raise BusyError, with the name of an entry that differs."""
    changed = {name for name, _ in found.items() ^ expected.items()}
    if changed:
        raise BusyError(min(changed))
