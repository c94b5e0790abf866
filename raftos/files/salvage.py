"""Drives the salvage of damaged small-chunk files, and decides when they may be deleted."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftos.errors import RaftosError
from raftos.files.fsck import Fsck
from raftos.files.peers import INSPECT_S
from raftos.files.repair import RepairWorker
from raftos.files.store import Store
from raftos.rpc.base import MEMBER
from raftos.rpc.chunks import CheckFiles

POLL_S = 1.0
CHECK_REST = 10
"""A check is not repeated until this many times its duration has passed."""


class SalvageWorker:
    def __init__(self, store: Store, repair: RepairWorker, fsck: Fsck) -> None:
        self._store = store
        self._small = store.disk.small
        self._repair = repair
        self._fsck = fsck
        self._known: list[Path] = []
        self._due_s: dict[str, float] = {}

    async def run(self) -> None:
        """Take one salvage step, and convert disk errors to RaftosError."""
        try:
            await self.step()
        except (OSError, sqlite3.Error) as error:
            raise RaftosError(f"cannot salvage small chunks: {error}") from error

    async def step(self) -> None:
        """Salvage small chunks, check their database after a miss, and delete unneeded damaged files."""
        if self._small.damaged_files != self._known:
            self._known = self._small.damaged_files
            self._repair.check_all(self._repair.assigned)
        while self._small.needs_maintenance:
            if not await self._store.run(self._small.maintain, self._store.disk.free_bytes()):
                break
        if self._repair.misses_small_chunks and self._is_due("integrity"):
            with self._resting_after("integrity"):
                await self._check_integrity()
        if self._known and self._is_due("fsck"):
            with self._resting_after("fsck"):
                if await self._is_nothing_lost():
                    await self._store.run(self._small.discard_damaged, self._known)

    async def _check_integrity(self) -> None:
        """Check the database of small chunks for damage."""
        self._repair.misses_small_chunks = False  # Cleared first, so that a miss during the check counts.
        try:
            await self._store.run(self._small.check, lambda: self._store.is_closed)
        except sqlite3.Error:
            self._repair.misses_small_chunks = True
            raise

    def _is_due(self, check: str) -> bool:
        """Return whether the pause after the last check of this name has passed."""
        return time.monotonic() >= self._due_s.get(check, 0.0)

    @contextmanager
    def _resting_after(self, check: str) -> Iterator[None]:
        """Time a check, and delay its next run in proportion to its duration."""
        began_s = time.monotonic()
        try:
            yield
        finally:
            self._due_s[check] = began_s + CHECK_REST * (time.monotonic() - began_s)

    async def _is_nothing_lost(self) -> bool:
        """Return whether fsck shows that the damaged files are no longer needed.

        A damaged file cannot list what it held, so every chunk that a file needs must have a copy.
        """
        found = await self._fsck.check(CheckFiles(), MEMBER, time.monotonic() + INSPECT_S)
        return not found.missing and not (found.few_copies and self._repair.missing_counts)
