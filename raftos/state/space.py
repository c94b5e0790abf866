"""Free space on a member's disk, and the reserve that growing writes must leave.

The reserve keeps deletes, restarts and backups working. It has a fixed floor for the journal and the
write-ahead log, and room for one more snapshot: a copy of the live pages and its compressed form. For
example, 40 MB of incompressible keys on a 320 MB disk need 40 + 40 + 40 MB.
"""

from __future__ import annotations

import errno
import shutil
import sqlite3
from contextlib import suppress
from pathlib import Path

import msgspec

from raftos.state import db_files

SMALL_FLOOR_BYTES = 256 * 2**20
MAX_FLOOR_BYTES = 640 * 2**20
"""The write-ahead log's limit, which grows with the disk, and 128 MiB for the journal."""
MAX_MARGIN_BYTES = 10 * 2**30


def margin_bytes(capacity_bytes: int) -> int:
    """Return how much free space above the reserve is left when the alarm is raised."""
    return min(capacity_bytes // 5, MAX_MARGIN_BYTES)


def floor_bytes(capacity_bytes: int) -> int:
    """Return the fixed part of a disk's reserve, for the journal and the write-ahead log."""
    small_bytes = min(capacity_bytes // 8, SMALL_FLOOR_BYTES)
    return max(small_bytes, min(capacity_bytes // 20, MAX_FLOOR_BYTES))


class DiskSpace(msgspec.Struct, frozen=True):
    """One measurement. `free_bytes` counts a snapshot in progress as free, since the reserve covers it."""

    capacity_bytes: int
    free_bytes: int
    reserve_bytes: int
    live_bytes: int
    """The pages of the state that are in use."""
    unused_bytes: int
    """The free pages of the state, which only compaction returns to the filesystem."""

    @property
    def is_full(self) -> bool:
        return self.free_bytes < self.reserve_bytes

    @property
    def is_low(self) -> bool:
        return self.free_bytes < self.reserve_bytes + margin_bytes(self.capacity_bytes)

    @property
    def spare_bytes(self) -> int:
        """What the log and older snapshots may still take: up to one margin before the alarm."""
        return self.free_bytes - self.reserve_bytes - 2 * margin_bytes(self.capacity_bytes)


class SpaceMeter:
    """Measures the disk of one state. The snapshot manager reports its use of the disk here."""

    def __init__(self, place: db_files.Place) -> None:
        self._place = place
        self.latest: DiskSpace | None = None
        self.snapshot_ratio = 1.0
        """The size of the newest snapshot, divided by that of the state in it."""
        self.snapshot_bytes = 0
        """How much of a snapshot in progress is on disk."""
        self.is_compacting = False

    @property
    def should_reclaim(self) -> bool:
        """Whether spare snapshots and log entries should be deleted: one margin before the alarm."""
        return self.is_compacting or bool(self.latest and self.latest.spare_bytes < 0)

    def measure(self, db: sqlite3.Connection) -> DiskSpace:
        """Measure the disk and the state, and keep the result as `latest`. Raises OSError, sqlite3.Error."""
        disk = shutil.disk_usage(self._place.folder)
        path = self._place.path
        size_bytes, unused_bytes = page_usage(db)
        live_bytes = size_bytes - unused_bytes
        unmoved_bytes = max(0, size_bytes - file_bytes(path))  # Still only in the write-ahead log.
        scratch_bytes = self.snapshot_bytes + sum(
            file_bytes(path.with_name(name)) for name in (db_files.COPY_NAME, db_files.COMPACTED_NAME)
        )
        self.latest = DiskSpace(
            capacity_bytes=disk.total,
            free_bytes=max(0, disk.free + scratch_bytes - unmoved_bytes),
            reserve_bytes=floor_bytes(disk.total) + int(live_bytes * (1 + self.snapshot_ratio)),
            live_bytes=live_bytes,
            unused_bytes=unused_bytes,
        )
        return self.latest


def require_room(folder: Path, size_bytes: int) -> None:
    """Raise OSError unless background work can write this much and still leave room for the journal."""
    disk = shutil.disk_usage(folder)
    if disk.total and disk.free - size_bytes < floor_bytes(disk.total) // 4:
        raise OSError(errno.ENOSPC, f"No space left for {size_bytes} bytes above the disk's reserve")


def page_usage(db: sqlite3.Connection) -> tuple[int, int]:
    """Return the bytes in all pages of a database, and in its free pages."""
    page_bytes, pages, free_pages = (
        int(db.execute(f"PRAGMA {name}").fetchone()[0])
        for name in ("page_size", "page_count", "freelist_count")
    )
    return pages * page_bytes, free_pages * page_bytes


def file_bytes(path: Path) -> int:
    """Return the size of a file; 0 if it does not exist."""
    with suppress(FileNotFoundError):
        return path.stat().st_size
    return 0
