"""Spreads the disk writes of large snapshots and checkpoints over time.

Otherwise one sync sends a gigabyte to the disk, and a read on the event loop waits behind it for longer than
an election timeout. This only starts writes: it makes nothing durable, and leaves errors to the next sync.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path

from raftos.common.system import start_writeback
from raftos.state import db_files
from raftos.state.machine import Machine

BUSY_S = 0.02
LARGE_BYTES = 64 << 20
"""A smaller copy of the state is usually deleted before it is ever written."""


class Writeback:
    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._descriptors: dict[Path, int] = {}
        """A state file stays open until it is deleted, because closing it would drop SQLite's locks."""

    async def run(self) -> float | None:
        is_busy = self._machine.has_long_reads() or self._machine.is_wal_oversized
        is_due = is_busy or any(not os.fstat(each).st_nlink for each in self._descriptors.values())
        return BUSY_S if is_due and await asyncio.to_thread(self._write) and is_busy else None

    def _write(self) -> bool:
        """Return whether there was a large file."""
        state = db_files.current_file(self._machine.folder)
        for path in {state, db_files.beside(state, "-wal"), state.with_name(db_files.COPY_NAME)}:
            with suppress(FileNotFoundError):
                if path not in self._descriptors and path.stat().st_size > LARGE_BYTES:
                    self._descriptors[path] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        large = list(self._descriptors.items())
        for path, descriptor in large:
            if is_linked := os.fstat(descriptor).st_nlink:
                start_writeback(descriptor)
            # The other files need no locks, and a deleted copy that is still open would count as used space.
            if not is_linked or db_files.generation(path) is None:
                os.close(self._descriptors.pop(path))
        return bool(large)
