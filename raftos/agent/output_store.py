"""Paged reads and size limits for the task output on this node.

Each command has its own limit (`output.py`). When the total exceeds 10 GiB, or less than a tenth of the disk
is free, the output of ended commands is evicted, oldest first. The newest 64 MiB are always retained, because
clients are likely to read them. An empty directory remains for a day, to distinguish evicted output from
none. Beyond 50,000 commands the oldest directories are removed too, as each uses at least two inodes.

All methods block on the disk, so call them in a thread.
"""

from __future__ import annotations

import os
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from raftos.agent.output import GAP, STDOUT, Piece, Reader, free_bytes, tail
from raftos.errors import NotFound
from raftos.rpc import machines

MAX_BYTES = 10 * 1024**3
MIN_BYTES = 64 * 1024**2
REMEMBERED_S = 24 * 3600
MAX_RUNS = 50_000
MAX_READERS = 32


class OutputStore:
    def __init__(self, folder: Path, *, spare_bytes: Callable[[Path], int] = free_bytes) -> None:
        self._folder = folder
        self._spare_bytes = spare_bytes
        self._lock = threading.Lock()
        self._sizes: OrderedDict[str, int] = OrderedDict()
        """The output size in bytes of each ended command, oldest first."""
        self._evicted: OrderedDict[str, None] = OrderedDict()
        """The ids of the commands whose output was deleted to free space, oldest first."""
        self._total = 0
        self._is_scanned = False
        self._readers: OrderedDict[tuple[str, int], Reader] = OrderedDict()
        """Readers by run and position, so that a client that follows output resumes without a search."""

    # Reading.

    def page(self, run: str, after: int, max_bytes: int) -> tuple[list[Piece], int]:
        """Return the output after a byte position, and the next position. Raises NotFound if evicted."""
        with self._lock:
            reader = self._readers.pop((run, after), None) or Reader(self._folder / run, after)
        try:
            pieces = reader.read(max_bytes)
        except FileNotFoundError:
            return [], after  # The command has printed nothing yet.
        is_empty = not pieces and not any((self._folder / run).iterdir())
        with self._lock:
            # A directory is also empty for a moment before a command's first write.
            if is_empty and (run in self._evicted or not self._is_scanned):
                raise NotFound("this output was deleted to free space for newer output")
            self._readers[run, reader.position] = reader
            if len(self._readers) > MAX_READERS:
                self._readers.popitem(last=False)
        return pieces, reader.position

    def has_more(self, run: str, after: int) -> bool:
        """Return whether any output of the command is stored beyond the byte position `after`."""
        try:
            return bool(Reader(self._folder / run, after).read(1))
        except FileNotFoundError:
            return False

    def tail(self, run: str, lines: int) -> int:
        """Return the byte position at which the last `lines` lines of a command's output start."""
        try:
            return tail(self._folder / run, lines)
        except (FileNotFoundError, IndexError):
            return 0

    # Evicting old output to limit disk usage.

    def scan(self, is_running: Callable[[str], bool] = lambda _run: False) -> None:
        """Measure the stored output of ended commands, and remove old empty directories."""
        found = []
        for folder in self._folder.iterdir():
            if is_running(folder.name):
                continue
            size = size_of(folder)
            changed_s = folder.stat().st_mtime
            if size or changed_s >= time.time() - REMEMBERED_S:
                found.append((changed_s, folder.name, size))
            else:
                with suppress(OSError):
                    folder.rmdir()
        with self._lock:
            self._is_scanned = True
            for _, run, size in sorted(found):
                if size:
                    self._set_size(run, size)
                else:
                    self._evicted[run] = None
            self._evict()

    def ended(self, run: str) -> None:
        """Add an ended command's output to the total size, and evict older output if needed."""
        size = size_of(self._folder / run)
        with self._lock:
            self._set_size(run, size)
            self._evict()

    def _set_size(self, run: str, size: int) -> None:
        self._total += size - self._sizes.pop(run, 0)
        self._sizes[run] = size

    def _evict(self) -> None:
        """Delete the oldest output until the size, the free space and the count are within their limits."""
        spare = self._spare_bytes(self._folder)
        while self._sizes and self._total > MIN_BYTES and (self._total > MAX_BYTES or spare < 0):
            run, size = self._evict_oldest()
            self._evicted[run] = None
            spare += size
        while len(self._sizes) + len(self._evicted) > MAX_RUNS:
            run = self._evicted.popitem(last=False)[0] if self._evicted else self._evict_oldest()[0]
            with suppress(OSError):
                (self._folder / run).rmdir()

    def _evict_oldest(self) -> tuple[str, int]:
        """Delete the output of the command that ended first; return its run name and size in bytes."""
        run, size = self._sizes.popitem(last=False)
        with suppress(FileNotFoundError):
            for segment in (self._folder / run).iterdir():
                segment.unlink(missing_ok=True)
        self._total -= size
        return run, size


def size_of(folder: Path) -> int:
    """Return the total size in bytes of a directory's files; 0 if the directory is missing."""
    try:
        with os.scandir(folder) as files:
            return sum(file.stat().st_size for file in files)
    except FileNotFoundError:
        return 0


def to_api_piece(piece: Piece) -> machines.Piece:
    if piece.stream == GAP:
        return machines.Piece(piece.time_ms, "gap", missing_bytes=piece.missing_bytes)
    return machines.Piece(piece.time_ms, "stdout" if piece.stream == STDOUT else "stderr", piece.data)
