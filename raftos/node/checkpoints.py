"""Checkpoints the state's write-ahead log (WAL), without a sync or a wait for a lock on the event loop.

The first commit after a complete checkpoint restarts the WAL, and syncs its header. So the WAL is pinned
while it is moved, and a thread restarts it. Entries are not applied during the three syncs of a restart,
which on a slow or busy disk is therefore put off until the WAL reaches its size limit.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time

import structlog

from raftos.node.checkpoint_schedule import History, Observation, after_attempt, after_poll, decide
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

_log = structlog.get_logger(__name__)


class Checkpointer:
    """The background job that runs a checkpoint whenever `checkpoint_schedule.py` finds one due."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        index = machine.applied_index
        self._history = History(polled_index=index, checkpointed_index=index, finished_s=time.monotonic())
        self._is_failing = False

    def has_work(self) -> bool:
        """Return whether entries were applied since the last checkpoint, or the WAL is oversized."""
        machine = self._machine
        return machine.applied_index != self._history.checkpointed_index or machine.is_wal_oversized

    async def run(self) -> None:
        """Run a checkpoint if one is due, and record the attempt."""
        start = self._observe()
        decision = decide(self._history, start)
        self._history = after_poll(self._history, start)
        if not decision.is_due:
            return
        try:
            await checkpoint(self._machine, may_be_evicted=decision.may_be_evicted)
        except (CannotApply, sqlite3.Error) as error:
            if not self._is_failing:
                _log.warning("cannot checkpoint the state; retrying later", reason=str(error))
            self._is_failing = True
        else:
            self._is_failing = False
        self._history = after_attempt(self._history, start, self._observe(), succeeded=not self._is_failing)

    def _observe(self) -> Observation:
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
