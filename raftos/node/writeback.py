"""Spreads the disk writes of large snapshots and checkpoints over time, and reads an evicted state back.

Otherwise one sync sends a gigabyte to the disk, and a read on the event loop waits behind it for longer than
an election timeout. This makes nothing durable. Waiting for a range takes its error from the next sync, so
the state and its WAL are awaited only through `Machine.write_range`. The copy is never synced.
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
from raftos.state.machine import CannotApply, Machine

BUSY_S = 0.02
"""The pause between runs while a large file is written. Short, so that few dirty pages accumulate."""
LARGE_BYTES = 64 << 20
"""A smaller copy of the state is usually deleted before it is ever written."""
COPY_RUN_BYTES = 32 << 20
"""The most of the copy that one run writes, so that the state and its WAL get their turns."""
LARGE_WAL_BYTES = 16 << 20
"""A smaller write-ahead log (WAL) is left to the sync of its checkpoint."""
STEP_BYTES = 1 << 20
"""The state and its WAL are written in small steps, so that a journal sync never waits behind much."""
STEP_REST_SHARE = 0.5
"""After each step, the disk is left to the journal for this multiple of the step's duration."""
MIN_REST_S = 0.001
"""A step that earns a shorter rest had next to nothing to write."""
MAX_RESTS_S = 1.0
"""The sum of the rests in one pass over a file, so that the writeback keeps up on a slow disk."""
MAX_PREFETCH_BYTES = 256 << 20
"""A state up to this size is read in one pass when the writer misses a page. A larger one may not fit."""
PREFETCH_STEP_BYTES = 1 << 20
"""The buffer of that pass. Its content is discarded, because the aim is to fill the kernel's cache."""
PREFETCH_REST_S = 30.0
"""The least time between two passes, so that a state that keeps being evicted is not read constantly."""
TOUCH_S = 2.0
"""How often a busy member reads its large WAL, whose old frames would otherwise leave the cache first."""
TOUCH_REST_SHARE = 50
"""A slow read postpones the next by this multiple of its duration, because the WAL does not fit the cache."""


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
        self._touched_index = machine.applied_index
        self._next_touch_s = 0.0
        self.lock = asyncio.Lock()
        """Held during a run, and by a checkpoint that calls `write_wal` and `write_state` itself."""

    def is_busy(self) -> bool:
        """Return whether the state, its WAL or its copy may be receiving large writes."""
        machine = self._machine
        is_writing = machine.is_applying or machine.is_wal_oversized or self._copy_written_bytes > 0
        return is_writing or machine.has_long_reads()

    async def run(self) -> float | None:
        """Do one round of work. Returns the pause before the next, or None for the job's usual interval."""
        async with self.lock:
            return await self._run()

    async def _run(self) -> float | None:
        await self._prefetch_if_evicted()
        await self._keep_wal_cached()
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
            with suppress(CannotApply):  # The member exits for it.
                await asyncio.to_thread(self.write_wal)

    async def _keep_wal_cached(self) -> None:
        """A frame does not align with the kernel's pages, so overwriting an evicted one waits for a read."""
        machine = self._machine
        began_s = time.monotonic()
        if began_s < self._next_touch_s or machine.applied_index == self._touched_index:
            return
        self._touched_index = machine.applied_index
        if machine.wal_bytes > LARGE_WAL_BYTES:
            await asyncio.to_thread(self._touch_wal)
        self._next_touch_s = began_s + max(TOUCH_S, TOUCH_REST_SHARE * (time.monotonic() - began_s))

    def _touch_wal(self) -> None:
        path = db_files.beside(db_files.current_file(self._machine.folder), "-wal")
        with suppress(OSError), path.open("rb", buffering=0) as file, Path(os.devnull).open("wb") as nowhere:
            os.sendfile(nowhere.fileno(), file.fileno(), 0, MAX_PREFETCH_BYTES)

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

    def write_wal(self, start: int = 0) -> None:
        """Write the WAL's current frames from an offset on, in steps. Raises CannotApply."""
        state = db_files.current_file(self._machine.folder)
        with suppress(FileNotFoundError), db_files.beside(state, "-wal").open("rb", buffering=0) as file:
            self._write_steps(state, file.fileno(), range(start, self._machine.wal_used_bytes(), STEP_BYTES))

    def write_state(self, dirty_bytes: int) -> None:
        """Write the pages that a partial checkpoint has left dirty, in steps. Raises CannotApply."""
        state = db_files.current_file(self._machine.folder)
        with suppress(FileNotFoundError):
            descriptor = self._open(state)
            size_bytes = os.fstat(descriptor).st_size
            # The dirty pages are scattered, so a step covers a range that has about STEP_BYTES of them.
            step_bytes = STEP_BYTES * max(1, size_bytes // max(STEP_BYTES, dirty_bytes))
            self._write_steps(state, descriptor, range(0, size_bytes, step_bytes))

    def _write_steps(self, state: Path, descriptor: int, offsets: range) -> None:
        left_s = MAX_RESTS_S
        for offset in offsets:
            began_s = time.monotonic()
            self._machine.write_range(state, descriptor, offset, offsets.step)
            rest_s = min(STEP_REST_SHARE * (time.monotonic() - began_s), left_s)
            if rest_s >= MIN_REST_S:
                time.sleep(rest_s)
                left_s -= rest_s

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
