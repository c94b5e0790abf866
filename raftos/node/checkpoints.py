"""Checkpoints the state's write-ahead log (WAL), without a sync or a wait for a lock on the event loop.

The first commit after a complete checkpoint restarts the WAL, and syncs its header. So the WAL is pinned
while it is moved, and a thread restarts it. Entries are not applied during the three syncs of a restart,
which on a slow or busy disk is therefore put off until the WAL reaches its size limit.

Under sustained writes, the members take turns, and each moves its WAL in steps, without a large sync.
"""

from __future__ import annotations

import asyncio
import math
import sqlite3
import time
from collections.abc import Callable

import structlog

from raftos.node.checkpoint_schedule import History, Observation, after_attempt, after_poll, decide, is_turn
from raftos.node.writeback import Writeback
from raftos.state.machine import CannotApply, Machine

MAX_ROUNDS = 8
"""Bounds the rounds that precede a restart, because the writes may outpace them."""
SHORT_ROUND_BYTES = 8 << 20
"""Once a round has moved less than this, what remains is moved while the writer is paused."""
APPLY_WAIT_S = 30.0
"""How long a restart waits for a bulk batch, which holds the write lock, before it is put off."""
APPLY_POLL_S = 0.005
"""How often it checks for the end of that batch. Short, because later entries wait meanwhile."""
OLD_FRAMES_BYTES = 8 << 20
"""Only a WAL with more unused space than this is truncated, because reusing is cheaper than appending."""
RESTART_BYTES = 4 << 20
"""A WAL of this size is restarted before its limit if the disk is quick, so that its space is reused."""
QUICK_S = 0.02
"""If moving the WAL took less than this, the syncs of a restart will not pause the writer for long."""
LAST_STEPS_BYTES = 2 << 20
"""Once a round in steps has moved less than this, what remains is moved while the writer is paused."""
MIN_SHRINK = 0.85
"""So it is after a round that moved more than this share of the previous one: the writes keep pace."""

_log = structlog.get_logger(__name__)


class Checkpointer:
    """The background job that runs a checkpoint whenever `checkpoint_schedule.py` finds one due."""

    def __init__(self, machine: Machine, writeback: Writeback, rank: Callable[[], tuple[int, int]]) -> None:
        """`rank` returns this member's position among the members, and their number."""
        self._machine = machine
        self._writeback = writeback
        self._rank = rank
        index = machine.applied_index
        self._history = History(polled_index=index, checkpointed_index=index, finished_s=time.monotonic())

    def has_work(self) -> bool:
        """Return whether entries were applied since the last checkpoint, or the WAL is oversized."""
        machine = self._machine
        return machine.applied_index != self._history.checkpointed_index or machine.is_wal_oversized

    async def run(self) -> None:
        """Run a checkpoint if one is due, and record the attempt."""
        machine = self._machine
        start = self._observe(await asyncio.to_thread(machine.wal_used_bytes))
        decision = decide(self._history, start)
        self._history = after_poll(self._history, start)
        if not decision.is_due:
            return
        succeeded = True
        try:
            if decision.in_steps:
                await checkpoint_in_steps(machine, self._writeback)
            else:
                await checkpoint(machine, may_be_evicted=decision.may_be_evicted)
        except (CannotApply, sqlite3.Error) as error:
            if not self._history.has_failed:
                _log.warning("cannot checkpoint the state; retrying later", reason=str(error))
            succeeded = False
        self._history = after_attempt(self._history, start, self._observe(), succeeded=succeeded)

    def _observe(self, wal_used_bytes: int = 0) -> Observation:
        machine = self._machine
        return Observation(
            now_s=time.monotonic(),
            applied_index=machine.applied_index,
            saved_index=machine.saved_index,
            disk_reads=machine.disk_waits.reads,
            is_applying=machine.is_applying,
            has_waited_for_disk=machine.disk_waits.is_recent,
            is_wal_oversized=machine.is_wal_oversized,
            needs_space=machine.space.should_reclaim,
            wal_used_bytes=wal_used_bytes,
            wal_limit_bytes=machine.wal_limit_bytes,
            has_long_reads=machine.has_long_reads(),
            is_snapshotting=machine.work.is_active,
            is_own_turn=is_turn(machine.time_ms, *self._rank()),
        )


async def checkpoint(machine: Machine, *, may_be_evicted: bool = False) -> None:
    """Move the WAL into the database file, and restart it if due. Raises CannotApply, sqlite3.Error.

    New frames overwrite old ones, which is cheaper than appending. But frames do not align with the kernel's
    pages, so it would first read old ones that have left its cache. `may_be_evicted` discards them.
    """
    began_s = time.monotonic()
    size_bytes = await _move(machine)
    is_cheap = size_bytes >= RESTART_BYTES and time.monotonic() - began_s < QUICK_S
    truncate = may_be_evicted and machine.wal_bytes > size_bytes + OLD_FRAMES_BYTES
    if machine.has_long_reads():
        return
    if machine.is_wal_oversized or truncate:
        await _catch_up(machine, size_bytes)
        await _restart(machine, truncate=truncate)
    elif is_cheap or machine.space.should_reclaim:
        await _restart(machine, truncate=False)


async def checkpoint_in_steps(machine: Machine, writeback: Writeback) -> None:
    """Move and restart the WAL of a busy member, without a large sync. Raises CannotApply, sqlite3.Error.

    SQLite syncs the database file only if a checkpoint reaches the end of the WAL. So each round commits
    once behind its pin, and then writes the dirty pages back itself. The restart still makes all its syncs,
    which find little to write.
    """
    moved_bytes = 0
    previous_bytes = math.inf
    async with writeback.lock:
        for _ in range(MAX_ROUNDS):
            machine.try_save()
            with machine.wal_pinned(partial=True):
                await asyncio.to_thread(writeback.write_wal, moved_bytes)
                size_bytes = await asyncio.to_thread(machine.checkpoint)
            round_bytes = size_bytes - moved_bytes
            moved_bytes = size_bytes
            await asyncio.to_thread(writeback.write_state, round_bytes)
            if not LAST_STEPS_BYTES <= round_bytes < MIN_SHRINK * previous_bytes or machine.has_long_reads():
                break
            previous_bytes = round_bytes
        if not machine.has_long_reads():
            await _restart(machine, truncate=False)


async def _catch_up(machine: Machine, moved_bytes: int) -> None:
    """Move what was written meanwhile. Each round is shorter than the last, which shortens the pause."""
    for _ in range(MAX_ROUNDS):
        size_bytes = await _move(machine)
        if size_bytes - moved_bytes < SHORT_ROUND_BYTES:
            return
        moved_bytes = size_bytes


async def _restart(machine: Machine, *, truncate: bool) -> None:
    """Pause the writer and restart the WAL, unless a bulk batch or a long read prevents it."""
    with machine.writer_paused():  # Pause first, because bulk batches can follow one another without a gap.
        deadline = time.monotonic() + APPLY_WAIT_S
        while machine.is_applying and time.monotonic() < deadline:  # noqa: ASYNC110 - no event
            await asyncio.sleep(APPLY_POLL_S)
        if not (machine.is_applying or machine.has_long_reads()):
            await asyncio.to_thread(machine.checkpoint, restart=True, truncate=truncate)


async def _move(machine: Machine) -> int:
    """Move the WAL's frames into the database file without restarting it, and return its used bytes."""
    with machine.wal_pinned():
        return await asyncio.to_thread(machine.checkpoint)
