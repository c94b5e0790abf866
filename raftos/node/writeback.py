"""Spreads the disk writes of large snapshots and checkpoints over time, and reads an evicted state back.

Otherwise one sync sends a gigabyte to the disk, and a read on the event loop waits behind it for longer than
an election timeout. This makes nothing durable. It waits only for the copy, which is never synced, so it
leaves every error of the state to the next sync.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from contextlib import suppress
from pathlib import Path

from raftos.common.system import start_writeback, write_back
from raftos.state import db_files
from raftos.state.machine import Machine

BUSY_S = 0.02
"""The pause between runs while a large file is written. Short, so that few dirty pages accumulate."""
LARGE_BYTES = 64 << 20
"""A smaller copy of the state is usually deleted before it is ever written."""
COPY_RUN_BYTES = 32 << 20
"""The most of the copy that one run writes, so that the state and its WAL get their turns."""
LARGE_WAL_BYTES = 16 << 20
"""A smaller write-ahead log (WAL) is left to the sync of its checkpoint."""
WAL_STEP_BYTES = 1 << 20
"""The WAL is written in small steps, so that a journal sync never waits behind much."""
WAL_PAUSE_S = 0.01
"""The pause after a step that had dirty pages, in which the disk is free for the journal."""
DIRTY_STEP_CPU_S = 0.00006
"""A step that takes more CPU time than this had dirty pages. The system call does not report them."""
MAX_WAL_PACING_S = 0.5
"""After this long, the remaining steps get no pauses, so that the writeback keeps up with the writes."""
MAX_PREFETCH_BYTES = 256 << 20
"""A state up to this size is read in one pass when the writer misses a page. A larger one may not fit."""
PREFETCH_STEP_BYTES = 1 << 20
"""The buffer of that pass. Its content is discarded, because the aim is to fill the kernel's cache."""
PREFETCH_REST_S = 30.0
"""The least time between two passes, so that a state that keeps being evicted is not read constantly."""


class Writeback:
    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._descriptors: dict[Path, int] = {}
        """A state file stays open until it is deleted, because closing it would drop SQLite's locks."""
        self._reads = 0
        self._prefetched_s = -math.inf
        self._copy = machine.folder / db_files.COPY_NAME
        self._copy_written_bytes = 0
        self._saved_index = 0

    def is_busy(self) -> bool:
        """Return whether the state, its WAL or its copy may be receiving large writes."""
        machine = self._machine
        is_writing = machine.is_applying or machine.is_wal_oversized or self._copy_written_bytes > 0
        return is_writing or machine.has_long_reads()

    async def run(self) -> float | None:
        """Do one round of work. Returns the pause before the next, or None for the job's usual interval."""
        await self._prefetch_if_evicted()
        await self._write_wal_if_changed()
        is_busy = self.is_busy()
        if not is_busy and not self._has_deleted_file():
            return None
        has_large_file = await asyncio.to_thread(self._write)
        return BUSY_S if is_busy and has_large_file else None

    async def _prefetch_if_evicted(self) -> None:
        """Read the state into the page cache if the writer has missed pages, at a limited rate."""
        reads = self._machine.disk_waits.reads  # Read once, because an apply thread may raise it.
        has_missed_pages = reads != self._reads
        self._reads = reads
        if has_missed_pages and time.monotonic() >= self._prefetched_s + PREFETCH_REST_S:
            self._prefetched_s = time.monotonic()
            await asyncio.to_thread(self._prefetch)

    async def _write_wal_if_changed(self) -> None:
        machine = self._machine
        has_changed = machine.saved_index != self._saved_index or machine.is_applying
        self._saved_index = machine.saved_index
        if has_changed and machine.wal_bytes > LARGE_WAL_BYTES:
            await asyncio.to_thread(self._write_wal)

    def _has_deleted_file(self) -> bool:
        return any(os.fstat(descriptor).st_nlink == 0 for descriptor in self._descriptors.values())

    def _open(self, path: Path) -> int:
        if path not in self._descriptors:
            self._descriptors[path] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        return self._descriptors[path]

    def _prefetch(self) -> None:
        """Read a small enough state file once, to fill the kernel's cache."""
        state = db_files.current_file(self._machine.folder)
        buffer = bytearray(PREFETCH_STEP_BYTES)
        with suppress(OSError):  # SQLite reports what it cannot read.
            size_bytes = state.stat().st_size
            if size_bytes <= MAX_PREFETCH_BYTES:
                for offset in range(0, size_bytes, len(buffer)):
                    os.preadv(self._open(state), [buffer], offset)

    def _write_wal(self) -> None:
        """Start the writeback of the WAL in small steps, pausing after those with dirty pages."""
        path = db_files.beside(db_files.current_file(self._machine.folder), "-wal")
        with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
            pace_until_s = time.monotonic() + MAX_WAL_PACING_S
            for offset in range(0, os.fstat(file.fileno()).st_size, WAL_STEP_BYTES):
                began_s = time.thread_time()
                start_writeback(file.fileno(), offset, WAL_STEP_BYTES)
                had_dirty_pages = time.thread_time() - began_s > DIRTY_STEP_CPU_S
                if had_dirty_pages and time.monotonic() < pace_until_s:
                    time.sleep(WAL_PAUSE_S)

    def _write_copy(self) -> bool:
        """Write back the next part of a large copy of the state, and return whether more may follow.

        The file is closed each time, because an open copy would count as used space once deleted.
        """
        offset = self._copy_written_bytes
        self._copy_written_bytes = 0
        with suppress(OSError), self._copy.open("rb", buffering=0) as file:
            size_bytes = os.fstat(file.fileno()).st_size
            if size_bytes > LARGE_BYTES:
                if offset > size_bytes:  # A new copy has begun.
                    offset = 0
                end = min(size_bytes, offset + COPY_RUN_BYTES)
                write_back(file.fileno(), offset, end)
                self._copy_written_bytes = end
        return self._copy_written_bytes > 0

    def _write(self) -> bool:
        """Write back the copy and the state, and close deleted files. Returns whether any file is large."""
        state = db_files.current_file(self._machine.folder)
        with suppress(FileNotFoundError):
            if state.stat().st_size > LARGE_BYTES:
                self._open(state)
        has_large = self._write_copy()
        for path, descriptor in list(self._descriptors.items()):
            status = os.fstat(descriptor)
            if not status.st_nlink:
                os.close(self._descriptors.pop(path))
            elif status.st_size > LARGE_BYTES:
                start_writeback(descriptor)
                has_large = True
        return has_large
