"""Decides which files need not be read again: those whose every later write will change their stamp.

A write leaves a file's times as they are if it falls into the same tick of the clock as the one before, if it
has already begun, or if it goes to a mapped page that is writable already.
"""

from __future__ import annotations

import mmap
import os
import stat
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path

from raftos.launcher import descendants

TICK_S = 0.011
"""Longer than a tick of the kernel's clock, which is 10 ms at most."""

Stamp = tuple[int, int, int, int]


def stamp_of(status: os.stat_result) -> Stamp:
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


class Baseline:
    """The clock and the job's writers, just before files in `scratch` are read. Raises OSError."""

    def __init__(self, scratch: Path) -> None:
        self._is_reliable = _shows_mapped_writes(scratch)
        with tempfile.TemporaryFile(dir=scratch) as file:
            self._now = os.fstat(file.fileno())
        self._written: set[int] = set()
        try:
            for process in descendants.find():
                if process.is_alive:
                    with suppress(FileNotFoundError, ProcessLookupError):  # It has exited.
                        self._written.update(_written_inodes(Path(f"/proc/{process.pid}")))
        except PermissionError:  # A process that cannot be inspected may write any file.
            self._is_reliable = False

    def reliable_stamps(self, stats: Mapping[str, os.stat_result]) -> dict[str, Stamp]:
        """Return the stamps that stand for the contents which were read since the baseline."""
        return {
            name: stamp_of(status)
            for name, status in stats.items()
            if self._is_reliable
            and status.st_dev == self._now.st_dev
            and status.st_ctime_ns < self._now.st_ctime_ns
            and status.st_ino not in self._written
        }


def _written_inodes(process: Path) -> Iterator[int]:
    """Yield the files that a process has open or mapped for writing."""
    for link in (process / "fd").iterdir():
        with suppress(FileNotFoundError):  # It was closed.
            if link.lstat().st_mode & stat.S_IWUSR:
                yield link.stat().st_ino
    for line in (process / "maps").read_bytes().splitlines():
        _, permissions, _, _, inode, *_ = line.split()
        if permissions.endswith(b"s"):
            yield int(inode)


@cache
def _shows_mapped_writes(directory: Path) -> bool:
    """Whether the first write to a mapped page changes a file's ctime. On tmpfs it does not after a read."""
    with suppress(OSError), tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        file.write(b"0")
        with mmap.mmap(file.fileno(), 0) as pages:
            first = pages[0]
            before_ns = os.fstat(file.fileno()).st_ctime_ns
            time.sleep(TICK_S)
            pages[0] = first + 1
            return os.fstat(file.fileno()).st_ctime_ns != before_ns
    return False
