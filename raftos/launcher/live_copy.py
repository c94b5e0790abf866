"""Copies a directory as it was at one moment, without stopping the program that writes it.

Each round copies what has changed, until one ends with the listing that it began with. That is the moment:
all bytes were copied before it, and all are compared with their originals after it. The comparison is the
only proof, because a file that grows may also have been overwritten, and a write through `mmap` or within a
tick of the clock changes no time.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from raftos.launcher.snapshot import BLOCK_BYTES, BusyError, OpenInodes, Snapshot, scan, workspace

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
def copied_snapshot(directory: Path, is_cancelled: Callable[[], bool]) -> Iterator[Snapshot]:
    """Yield a copy of a state that the directory has had. Raises BusyError, OSError."""
    with workspace(directory) as (scratch, inodes):
        snapshot = _Copier(directory, scratch, inodes).copy(is_cancelled)
        inodes.close()
        yield snapshot


class _Copier:
    """Knows its copies by inode, so that a file that is written and then renamed is copied once."""

    def __init__(self, directory: Path, scratch: Path, inodes: OpenInodes) -> None:
        self._directory = directory
        self._scratch = scratch
        self._inodes = inodes
        self._copies: dict[int, _Copy] = {}
        self._copy_counts = Counter[int]()

    def copy(self, is_cancelled: Callable[[], bool]) -> Snapshot:
        busy_name = "."
        for _ in range(MAX_ROUNDS):
            if is_cancelled():
                break
            try:
                live = scan(self._directory)
                self._copy_changes(live)
                changed_name = _first_change(live, scan(self._directory)) or self._first_difference(live)
            except (FileNotFoundError, NotADirectoryError) as error:  # It was renamed or deleted meanwhile.
                changed_name = os.path.relpath(error.filename, self._directory)
            if changed_name is None:
                return self._with_copies(live)
            busy_name = changed_name
        raise BusyError(busy_name)

    def _with_copies(self, live: Snapshot) -> Snapshot:
        """Return the snapshot with the copies, dated like their originals, in place of those."""
        contents = {}
        for name in live.contents:
            found = live.stats[name]
            contents[name] = self._copies[found.st_ino].path
            os.utime(contents[name], ns=(found.st_atime_ns, found.st_mtime_ns))
        return live._replace(contents=contents)

    def _copy_changes(self, live: Snapshot) -> None:
        for inode in self._copies.keys() - {live.stats[name].st_ino for name in live.contents}:
            self._drop(inode)
        # New files are opened first, because they may be replaced while a large one is copied.
        for name, file in live.contents.items():
            inode = live.stats[name].st_ino
            if inode not in self._copies:
                self._copies[inode] = _Copy(self._scratch / str(inode), self._inodes.hold(file))
                self._require_inode(inode, file)
        for name in live.contents:
            self._update(name, live.stats[name])

    def _require_inode(self, inode: int, file: Path) -> None:
        """Raise FileNotFoundError if a file was replaced between its listing and its opening."""
        held = self._copies[inode].held
        if held and held.stat().st_ino != inode:
            self._drop(inode)
            raise FileNotFoundError(0, "replaced", file)

    def _drop(self, inode: int) -> None:
        copy = self._copies.pop(inode)
        del self._copy_counts[inode]
        copy.path.unlink(missing_ok=True)
        if copy.held:
            self._inodes.release(copy.held)

    def _update(self, name: str, found: os.stat_result) -> None:
        """Bring a file's copy to its listed size. If the file has grown, copy only its new end."""
        inode = found.st_ino
        copy = self._copies[inode]
        if (copy.size_bytes, copy.modified_ns) == (found.st_size, found.st_mtime_ns):
            return
        has_grown = copy.modified_ns is not None and found.st_size > copy.size_bytes
        if not has_grown:
            self._copy_counts[inode] += 1
            if self._copy_counts[inode] > MAX_COPIES:
                raise BusyError(name)
        original = copy.held or self._directory / name
        with (
            original.open("rb") as source,
            copy.path.open("r+b" if has_grown else "wb", buffering=0) as target,
        ):
            at = target.seek(0, os.SEEK_END)
            while sent_bytes := os.sendfile(target.fileno(), source.fileno(), at, found.st_size - at):
                at += sent_bytes
        self._copies[inode] = copy._replace(size_bytes=at, modified_ns=found.st_mtime_ns)

    def _first_difference(self, live: Snapshot) -> str | None:
        """Return a file whose copy is not the start of its original. The next round copies it again."""
        # The files that have changed in place go first, and then the small ones, before they change again.
        for name in sorted(live.contents, key=lambda each: self._urgency(live.stats[each])):
            inode = live.stats[name].st_ino
            copy = self._copies[inode]
            is_whole = copy.size_bytes == live.stats[name].st_size
            if not (is_whole and _is_prefix(copy.path, copy.held or live.contents[name])):
                self._copies[inode] = copy._replace(modified_ns=None)
                return name
        return None

    def _urgency(self, found: os.stat_result) -> tuple[int, int]:
        return -self._copy_counts[found.st_ino], found.st_size


def _first_change(before: Snapshot, after: Snapshot) -> str | None:
    changed = {name for name, *_ in _stamps(before) ^ _stamps(after)}
    if not changed:
        return None
    return max(changed) or "."  # A file sorts after its directory, which changes with it.


def _stamps(snapshot: Snapshot) -> set[tuple[str, int, int, int, int, str | None]]:
    # Both scans can miss a file that is being renamed, which then shows only in its directory's time.
    return {
        (name, found.st_mode, found.st_ino, found.st_size, found.st_mtime_ns, snapshot.links.get(name))
        for name, found in (("", snapshot.top), *snapshot.stats.items())
    }


def _is_prefix(copy: Path, original: Path) -> bool:
    with copy.open("rb") as copied, original.open("rb") as source:
        while block := copied.read(BLOCK_BYTES):
            if block != source.read(len(block)):
                return False
    return True
