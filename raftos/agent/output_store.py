"""Paged reads and size limits for the task output on this node.

Each command has its own limit (`output.py`). When all of it is more than it may be, or less than a tenth
of the disk is free, that of the command that ended first goes, and so on; the newest 64 MiB stay whatever the
disk says, as somebody is about to read them. An empty folder remains for a day, to tell output that went from
none. Of more than 50 000 commands the first ones' folders go as well: however little they printed, each takes
two of the files that a disk may have. Everything here touches the disk, so it is for threads.
"""

from __future__ import annotations

import os
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from raftos.agent.output import Piece, Reader, free_bytes, tail
from raftos.errors import NotFound

MOST_BYTES = 10 * 1024**3
LEAST_BYTES = 64 * 1024**2
REMEMBERED_S = 24 * 3600
MOST_KEPT = 50_000
MOST_READERS = 32


class OutputStore:
    def __init__(self, folder: Path, *, spare_bytes: Callable[[Path], int] = free_bytes) -> None:
        self._folder = folder
        self._spare_bytes = spare_bytes
        self._lock = threading.Lock()
        self._kept: OrderedDict[str, int] = OrderedDict()
        """Bytes of each command that has ended, the first one first."""
        self._emptied: OrderedDict[str, None] = OrderedDict()
        """Those whose output had to make room."""
        self._total = 0
        self._readers: OrderedDict[tuple[str, int], Reader] = OrderedDict()
        """Where the last pages ended: whoever follows goes on there, without a search for the place."""

    # Reading.

    def page(self, run: str, after: int, most_bytes: int) -> tuple[list[Piece], int]:
        """The next pieces and where they end. Raises NotFound if they had to make room."""
        with self._lock:
            reader = self._readers.pop((run, after), None) or Reader(self._folder / run, after)
        try:
            pieces = reader.read(most_bytes)
        except FileNotFoundError:
            return [], after  # It printed nothing so far.
        if not pieces and not any((self._folder / run).iterdir()):
            raise NotFound("this output was deleted to free space for newer output")
        with self._lock:
            self._readers[run, reader.position] = reader
            if len(self._readers) > MOST_READERS:
                self._readers.popitem(last=False)
        return pieces, reader.position

    def has_more(self, run: str, after: int) -> bool:
        """Whether anything is stored beyond a position."""
        try:
            return bool(Reader(self._folder / run, after).read(1))
        except FileNotFoundError:
            return False

    def tail(self, run: str, lines: int) -> int:
        """The position of the last `lines` lines."""
        try:
            return tail(self._folder / run, lines)
        except (FileNotFoundError, IndexError):
            return 0

    # Making room.

    def find(self, is_running: Callable[[str], bool] = lambda _run: False) -> None:
        """Count what is there already, and forget what went long ago. What runs counts once it has ended."""
        found = []
        for folder in self._folder.iterdir():
            if is_running(folder.name):
                continue
            size, changed_s = size_of(folder), folder.stat().st_mtime
            if size or changed_s >= time.time() - REMEMBERED_S:
                found.append((changed_s, folder.name, size))
            else:
                with suppress(OSError):
                    folder.rmdir()
        with self._lock:
            for _, run, size in sorted(found):
                if size:
                    self._keep(run, size)
                else:
                    self._emptied[run] = None
            self._make_room()

    def ended(self, run: str) -> None:
        """A command has ended: its output counts, and is the newest."""
        size = size_of(self._folder / run)
        with self._lock:
            self._keep(run, size)
            self._make_room()

    def _keep(self, run: str, size: int) -> None:
        self._total += size - self._kept.pop(run, 0)
        self._kept[run] = size

    def _make_room(self) -> None:
        spare = self._spare_bytes(self._folder)
        while self._kept and self._total > LEAST_BYTES and (self._total > MOST_BYTES or spare < 0):
            run, size = self._empty_first()
            self._emptied[run] = None
            spare += size
        while len(self._kept) + len(self._emptied) > MOST_KEPT:
            run = self._emptied.popitem(last=False)[0] if self._emptied else self._empty_first()[0]
            with suppress(OSError):
                (self._folder / run).rmdir()

    def _empty_first(self) -> tuple[str, int]:
        """Remove the output of the command that ended first; its name, and how many bytes it had."""
        run, size = self._kept.popitem(last=False)
        with suppress(FileNotFoundError):
            for segment in (self._folder / run).iterdir():
                segment.unlink(missing_ok=True)
        self._total -= size
        return run, size


def size_of(folder: Path) -> int:
    """The bytes in the files of a folder; 0 if there is none."""
    try:
        with os.scandir(folder) as files:
            return sum(file.stat().st_size for file in files)
    except FileNotFoundError:
        return 0
