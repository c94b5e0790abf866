"""Drives the salvage of damaged small-chunk files, and decides when they may be deleted."""

from __future__ import annotations

import asyncio
import sqlite3
import time
from pathlib import Path

import structlog

from raftos.errors import RaftosError
from raftos.files.fsck import Fsck
from raftos.files.peers import INSPECT_S
from raftos.files.repair import RepairWorker
from raftos.files.store import Store
from raftos.rpc.base import MEMBER
from raftos.rpc.chunks import CheckFiles

POLL_S = 1.0
CHECK_REST = 20
"""A check is followed by a pause this many times its duration."""

_log = structlog.get_logger(__name__)


class SalvageWorker:
    def __init__(self, store: Store, repair: RepairWorker, fsck: Fsck) -> None:
        self._store = store
        self._small = store.disk.small
        self._repair = repair
        self._fsck = fsck
        self._known: list[Path] = []
        self._next_check_s = 0.0

    async def run(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            try:
                await self.step()
            except (RaftosError, OSError, sqlite3.Error) as error:
                _log.info("small chunks are salvaged later", reason=str(error))

    async def step(self) -> None:
        if self._small.damaged_files != self._known:
            self._known = self._small.damaged_files
            self._repair.look_through(self._repair.held)
        while await self._store.run(self._small.maintain, self._store.disk.free_bytes()):
            pass
        began_s = time.monotonic()
        if began_s < self._next_check_s:
            return
        try:
            if self._repair.misses_small_chunks:
                self._repair.misses_small_chunks = False
                await self._store.run(self._small.check, lambda: self._store.is_closed)
            if self._known and await self._is_nothing_lost():
                await self._store.run(self._small.discard_damaged, self._known)
        finally:
            self._next_check_s = began_s + CHECK_REST * (time.monotonic() - began_s)

    async def _is_nothing_lost(self) -> bool:
        """A damaged file cannot list what it held, so every chunk that a file needs must have a copy."""
        found = await self._fsck.check(CheckFiles(), MEMBER, time.monotonic() + INSPECT_S)
        return not found.missing and not (found.few_copies and self._repair.lacking)
