"""Copies a job's directories as they were at one moment, without stopping the program that writes them.

Each round copies what has changed, until one ends with the listing that it began with. That is the moment:
all bytes were copied before it, and all are compared with their originals after it. The comparison is the
only proof, because a file that grows may also have been overwritten, and a write through `mmap` or within a
tick of the clock changes no time. Files that are known to be unchanged are not copied.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from raftos.launcher.api import BLOCK_BYTES
from raftos.launcher.snapshot import (
    BusyError,
    OpenInodes,
    Snapshot,
    changed_names,
    data_ranges,
    scan,
    temporary_directory,
)
from raftos.launcher.stamps import Stamp

MAX_ROUNDS = 50
MAX_COPIES = 4
"""How often one file is copied from its start. A file that needs more is rewritten faster than it is read."""


class _Copy(NamedTuple):
    path: Path
    held: Path | None
    """The original, if it is held open."""
    size_bytes: int = 0
    modified_ns: int | None = None
    """None if it must be copied from its start."""


@contextmanager
def copied_snapshot(
    scratch: Path, stored: Mapping[str, Stamp], is_cancelled: Callable[[], bool]
) -> Iterator[Snapshot]:
    """Yield a copy of a state that the directories have had. Raises BusyError, OSError."""
    with temporary_directory(scratch / "checkpoint.snapshot") as copies:
        with closing(OpenInodes()) as inodes:
            snapshot = _Copier(scratch, copies, inodes).copy(stored, is_cancelled)
        yield snapshot


class _Copier:
    """Knows its copies by inode, so that a file that is written and then renamed is copied once."""

    def __init__(self, directory: Path, scratch: Path, inodes: OpenInodes) -> None:
        self._directory = directory
        self._scratch = scratch
        self._inodes = inodes
        self._copies: dict[str, _Copy] = {}
        self._copy_counts = Counter[str]()

    def copy(self, stored: Mapping[str, Stamp], is_cancelled: Callable[[], bool]) -> Snapshot:
        busy_name = "."
        for _ in range(MAX_ROUNDS):
            if is_cancelled():
                break
            try:
                live = scan(self._directory, stored)
                self._copy_changes(live)
                after = scan(self._directory, stored)
                changed_name = _first_change(live, after) or self._first_difference(live)
            except (FileNotFoundError, NotADirectoryError) as error:  # It was renamed or deleted meanwhile.
                changed_name = os.path.relpath(error.filename, self._directory)
            if changed_name is None:
                return self._with_copies(live)
            busy_name = changed_name
        raise BusyError(busy_name)

    def _with_copies(self, live: Snapshot) -> Snapshot:
        """Return the snapshot with the copies in place of their originals."""
        contents = {name: self._copies[_inode(live.stats[name])].path for name in live.contents}
        return live._replace(contents=contents, is_copy=True)

    def _copy_changes(self, live: Snapshot) -> None:
        for inode in self._copies.keys() - {_inode(live.stats[name]) for name in live.contents}:
            self._drop(inode)
        # New files are opened first, because they may be replaced while a large one is copied.
        for name, file in live.contents.items():
            inode = _inode(live.stats[name])
            if inode not in self._copies:
                self._copies[inode] = _Copy(self._scratch / inode, self._inodes.hold(file))
                self._require_inode(inode, file)
        for name in live.contents:
            self._update(name, live.contents[name], live.stats[name])

    def _require_inode(self, inode: str, file: Path) -> None:
        """Raise FileNotFoundError if a file was replaced between its listing and its opening."""
        held = self._copies[inode].held
        if held and _inode(held.stat()) != inode:
            self._drop(inode)
            raise FileNotFoundError(0, "replaced", file)

    def _drop(self, inode: str) -> None:
        copy = self._copies.pop(inode)
        del self._copy_counts[inode]
        copy.path.unlink(missing_ok=True)
        if copy.held:
            self._inodes.release(copy.held)

    def _update(self, name: str, file: Path, found: os.stat_result) -> None:
        """Bring a file's copy to its listed size. If the file has grown, copy only its new end."""
        inode = _inode(found)
        copy = self._copies[inode]
        if (copy.size_bytes, copy.modified_ns) == (found.st_size, found.st_mtime_ns):
            return
        has_grown = copy.modified_ns is not None and found.st_size > copy.size_bytes
        if not has_grown:
            self._copy_counts[inode] += 1
            if self._copy_counts[inode] > MAX_COPIES:
                raise BusyError(name)
        with (
            (copy.held or file).open("rb") as source,
            copy.path.open("r+b" if has_grown else "wb", buffering=0) as target,
        ):
            for start, end in data_ranges(source.fileno(), target.seek(0, os.SEEK_END), found.st_size):
                at = target.seek(start)
                while sent_bytes := os.sendfile(target.fileno(), source.fileno(), at, end - at):
                    at += sent_bytes
            target.truncate(found.st_size)
        self._copies[inode] = copy._replace(size_bytes=found.st_size, modified_ns=found.st_mtime_ns)

    def _first_difference(self, live: Snapshot) -> str | None:
        """Return a file whose copy is not the start of its original. The next round copies it again."""
        # The files that have changed in place go first, and then the small ones, before they change again.
        for name in sorted(live.contents, key=lambda each: self._urgency(live.stats[each])):
            inode = _inode(live.stats[name])
            copy = self._copies[inode]
            if not _is_prefix(copy.path, copy.held or live.contents[name], live.stats[name].st_size):
                self._copies[inode] = copy._replace(modified_ns=None)
                return name
        return None

    def _urgency(self, found: os.stat_result) -> tuple[int, int]:
        return -self._copy_counts[_inode(found)], found.st_size


def _inode(found: os.stat_result) -> str:
    return f"{found.st_dev}-{found.st_ino}"


def _first_change(before: Snapshot, after: Snapshot) -> str | None:
    # A file sorts after its directory, which changes with it.
    return max(changed_names(before, after), default=None)


def _is_prefix(copy: Path, original: Path, size_bytes: int) -> bool:
    """Whether both files have the same first `size_bytes`. The holes that they share are not read."""
    with copy.open("rb") as copied, original.open("rb") as source:
        descriptors = (copied.fileno(), source.fileno())
        ranges = {each for descriptor in descriptors for each in data_ranges(descriptor, 0, size_bytes)}
        for start, end in sorted(ranges):
            for at in range(start, end, BLOCK_BYTES):
                ours, theirs = (os.pread(each, min(BLOCK_BYTES, end - at), at) for each in descriptors)
                if ours != theirs:
                    return False
        return all(os.fstat(each).st_size >= size_bytes for each in descriptors)
