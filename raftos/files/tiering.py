"""Decides when this member's chunks move between the hot and the cold tier.

Only reads by clients count as use; repair, scrubbing and backups do not. Moves run on their own threads, and
a read never waits for the promotion that it causes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TypeVar, TypeVarTuple

import structlog

from raftos.chunks.content import Damaged, Full
from raftos.chunks.tiered import DEMOTE_ABOVE, TieredDisk
from raftos.common.background import Jobs
from raftos.errors import RaftosError
from raftos.rpc.cluster import Tiers

CHECK_S = 1.0
HUNG_S = 30.0
DEMOTING_S = 10.0
"""How long after a demotion the hot disk counts as being emptied."""
SCAN_REST = 100
"""An idle scan is followed by a pause this many times its CPU time."""
BATCH = 10_000
MAX_PENDING_READS = 100_000
DAY_S = 24 * 3600.0

Given = TypeVarTuple("Given")
Value = TypeVar("Value")

_log = structlog.get_logger(__name__)


class TierWorker:
    def __init__(self, disk: TieredDisk, cold_after_s: float, on_damage: Callable[[bytes], None]) -> None:
        self._disk = disk
        self._cold = disk.cold
        self._cold_after_s = cold_after_s
        self._on_damage = on_damage
        self._threads = ThreadPoolExecutor(3, "tiers")
        self._reads: asyncio.Queue[bytes] = asyncio.Queue(MAX_PENDING_READS)
        self._failure = ""
        self._checked_s = time.monotonic()
        self._demoting_until_s = 0.0
        self._jobs = Jobs()

    @property
    def is_demoting(self) -> bool:
        """Whether a chunk has recently moved to the cold tier."""
        return time.monotonic() < self._demoting_until_s

    def start(self, on_change: Callable[[], None]) -> None:
        """Start the jobs that watch the cold disk and move chunks.

        `on_change` is called when the cold disk goes offline, comes back or loses directories.
        """
        self._jobs.start("cold disk check", lambda: self._watch(on_change))
        self._jobs.start("chunk demotion", self._balance)
        self._jobs.every(0, "chunk promotion", self._promote)

    async def stop(self) -> None:
        await self._jobs.stop()
        await asyncio.to_thread(self._threads.shutdown, cancel_futures=True)

    def report(self) -> Tiers | None:
        """Return the sizes of both tiers and any problem; None without a cold tier."""
        cold = self._cold
        if not cold.is_in_use:
            return None
        problem = cold.problem or self._failure
        if time.monotonic() > self._checked_s + HUNG_S:
            problem = (
                f"the cold disk at {cold.directory.parent} does not respond; repair it, or stop this member"
            )
        return Tiers(self._disk.hot_bytes, cold.size_bytes, cold.free_bytes, problem)

    def note_read(self, name: bytes) -> None:
        """Queue a chunk that a client has read for promotion to the hot tier."""
        with suppress(asyncio.QueueFull):  # The chunk stays readable where it is.
            self._reads.put_nowait(name)

    async def warm(self, names: Iterable[bytes]) -> int:
        """Promote chunks, and return the bytes moved. Raises RaftosError."""
        if self._cold.hides_chunks:
            raise RaftosError(self._cold.problem)
        try:
            return sum([await self._move(self._disk.warm, name, 0.0) for name in names])
        except OSError as error:
            raise RaftosError(f"cannot move a chunk to the hot tier: {error}") from error

    async def _promote(self) -> None:
        """Wait for a client's read, and move its chunk to the hot tier."""
        precision_s = min(DAY_S, self._cold_after_s / 10)
        try:
            await self._move(self._disk.warm, await self._reads.get(), precision_s)
        except (Full, OSError) as error:
            _log.debug("a chunk stays in the cold tier", reason=str(error))

    async def _watch(self, on_change: Callable[[], None]) -> None:
        """Poll the cold disk, and call `on_change` when it goes offline, returns or loses chunks."""
        logged = ""
        while self._cold.is_in_use:
            was_online = self._cold.is_online
            # First, because `refresh` attaches an emptied directory as if nothing had been in it.
            has_lost_chunks = await self._run(self._cold.detect_removal)
            await self._run(self._cold.refresh)
            self._checked_s = time.monotonic()
            if self._cold.problem not in {"", logged}:
                _log.warning("the cold tier takes no chunks", reason=self._cold.problem)
            logged = self._cold.problem
            if has_lost_chunks or was_online != self._cold.is_online:
                on_change()
            await asyncio.sleep(CHECK_S)

    async def _balance(self) -> None:
        """Keep moving chunks to the cold tier, or out of it while it is drained."""
        while self._cold.is_in_use:
            pause_s = 0.0
            try:
                for part in self._cold.uncounted_parts() if self._cold.is_online else ():
                    await self._run(self._cold.count, part)
                if self._cold.is_draining:
                    await self._drain()
                else:
                    pause_s = await self._demote()
                self._failure = ""
            except (Full, OSError) as error:
                self._failure = f"cannot move chunks between the tiers: {error}"
                pause_s = 5 * CHECK_S
            await self._rest(pause_s)

    async def _rest(self, pause_s: float) -> None:
        """Pause, but only until the hot disk is over its threshold and chunks can move."""
        for _ in range(1 + int(pause_s / CHECK_S)):
            await asyncio.sleep(CHECK_S)
            if not (self._cold.problem or self._failure) and self._disk.is_above(DEMOTE_ABOVE):
                return

    async def _demote(self) -> float:
        """Demote one batch, and return the pause before the next scan."""
        began_s = time.process_time()
        oldest = await self._run(self._disk.scan, BATCH)
        pause_s = SCAN_REST * (time.process_time() - began_s)
        for file in oldest:
            is_due = file.read_s <= time.time() - self._cold_after_s or self._disk.is_above(DEMOTE_ABOVE)
            if self._cold.problem or not is_due:
                break
            if await self._move(self._disk.demote, file.name, file.read_s):
                self._disk.hot_bytes -= file.size_bytes
                self._demoting_until_s = time.monotonic() + DEMOTING_S
        else:
            return 0.0 if oldest else pause_s
        return pause_s

    async def _drain(self) -> None:
        """Move all cold chunks to the hot tier, and then retire the cold one."""
        await self._run(self._disk.scan, 1)
        for part in range(256) if self._cold.is_online else ():
            for name in await self._run(self._cold.names, part):
                self._disk.hot_bytes += await self._move(self._disk.warm, name, 0.0)
        await self._run(self._cold.retire)

    async def _move(self, move: Callable[[bytes, float], int], name: bytes, seconds: float) -> int:
        """Run a chunk's move between tiers on a thread; return the bytes moved, or 0 if it is damaged."""
        try:
            return await self._run(move, name, seconds)
        except Damaged:
            self._on_damage(name)
            return 0

    async def _run(self, job: Callable[[*Given], Value], *given: *Given) -> Value:
        """Run a disk operation on one of the tiering threads."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, job, *given)
