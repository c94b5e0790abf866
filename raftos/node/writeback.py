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
LARGE_BYTES = 64 << 20
"""A smaller copy of the state is usually deleted before it is ever written."""
COPY_RUN_BYTES = 32 << 20
LOG_STEP_BYTES, LOG_STEP_S, DIRTY_S = 1 << 20, 0.01, 0.00006
"""The WAL is written in steps, with a pause after each that took long enough to have had dirty pages."""
MAX_LOG_S = 0.5
MAX_PREFETCH_BYTES, PREFETCH_STEP_BYTES, PREFETCH_REST_S = 256 << 20, 1 << 20, 30.0
"""A state up to this size is read in one pass when the writer misses a page. A larger one may not fit."""


class Writeback:
    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._descriptors: dict[Path, int] = {}
        """A state file stays open until it is deleted, because closing it would drop SQLite's locks."""
        self._reads, self._prefetched_s = 0, -math.inf
        self._copy = machine.folder / db_files.COPY_NAME
        self._copy_written_bytes = self._saved_index = 0

    def is_busy(self) -> bool:
        machine = self._machine
        is_writing = machine.is_applying or machine.is_wal_oversized or self._copy_written_bytes > 0
        return is_writing or machine.has_long_reads()

    async def run(self) -> float | None:
        reads, self._reads = self._reads, self._machine.disk_waits.reads
        if reads != self._reads and time.monotonic() >= self._prefetched_s + PREFETCH_REST_S:
            self._prefetched_s = time.monotonic()
            await asyncio.to_thread(self._prefetch)
        saved_index, self._saved_index = self._saved_index, self._machine.saved_index
        is_written = saved_index != self._saved_index or self._machine.is_applying
        if is_written and self._machine.wal_bytes > LARGE_BYTES // 4:
            await asyncio.to_thread(self._write_log)
        is_busy = self.is_busy()
        is_due = is_busy or any(not os.fstat(each).st_nlink for each in self._descriptors.values())
        return BUSY_S if is_due and await asyncio.to_thread(self._write) and is_busy else None

    def _open(self, path: Path) -> int:
        if path not in self._descriptors:
            self._descriptors[path] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        return self._descriptors[path]

    def _prefetch(self) -> None:
        state, buffer = db_files.current_file(self._machine.folder), bytearray(PREFETCH_STEP_BYTES)
        with suppress(OSError):  # SQLite reports what it cannot read.
            if (size_bytes := state.stat().st_size) <= MAX_PREFETCH_BYTES:
                for offset in range(0, size_bytes, len(buffer)):
                    os.preadv(self._open(state), [buffer], offset)

    def _write_log(self) -> None:
        path = db_files.beside(db_files.current_file(self._machine.folder), "-wal")
        with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
            end_s = time.monotonic() + MAX_LOG_S
            for offset in range(0, os.fstat(file.fileno()).st_size, LOG_STEP_BYTES):
                began_s = time.thread_time()
                start_writeback(file.fileno(), offset, LOG_STEP_BYTES)
                if time.thread_time() - began_s > DIRTY_S and time.monotonic() < end_s:
                    time.sleep(LOG_STEP_S)

    def _write_copy(self) -> bool:
        """Return whether more of the copy may follow. An open copy would count as used space once deleted."""
        offset, self._copy_written_bytes = self._copy_written_bytes, 0
        with suppress(OSError), self._copy.open("rb", buffering=0) as file:
            if (size_bytes := os.fstat(file.fileno()).st_size) > LARGE_BYTES:
                offset = offset if offset <= size_bytes else 0  # A new copy has begun.
                end = min(size_bytes, offset + COPY_RUN_BYTES)
                write_back(file.fileno(), offset, end)
                self._copy_written_bytes = end
        return self._copy_written_bytes > 0

    def _write(self) -> bool:
        """Return whether there was a large file."""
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
