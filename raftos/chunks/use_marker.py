"""A marker file that exists while a disk has chunks.

It distinguishes a disk that was emptied from outside from one that never had a chunk, or whose last chunk was
garbage-collected.
"""

from __future__ import annotations

import sqlite3
import threading
from contextlib import suppress
from pathlib import Path

from raftos.chunks.disk import Disk
from raftos.common.durable import write_file


class UseMarker:
    def __init__(self, folder: Path, disk: Disk) -> None:
        self._file = folder / "in-use"
        self._disk = disk
        self._lock = threading.Lock()
        self.sample: bytes | None = None
        """One of the disk's chunks. The marker needs no update until that chunk is deleted."""

    def exists(self) -> bool:
        return self._file.exists()

    def update(self) -> None:
        """Create or delete the marker. Blocks, and is thread-safe."""
        # After an error there is no sample, so the next write or deletion tries again.
        with self._lock, suppress(OSError, sqlite3.Error):
            self.sample = None
            if name := self._disk.any_name():
                if not self.exists():
                    write_file(self._file, b"")
                self.sample = name
            elif self._disk.is_empty():
                self._file.unlink(missing_ok=True)
