"""Checkpoints the state's write-ahead log (WAL), without a sync or a wait for a lock on the event loop.

The first commit after a complete checkpoint restarts the WAL, and syncs its header. So the WAL is pinned
while it is moved, and a thread restarts it. Entries are not applied during the three syncs of a restart,
which on a slow or busy disk is therefore put off until the WAL reaches its size limit.
"""

from __future__ import annotations

import asyncio
import time

from raftos.state.machine import Machine

MAX_ROUNDS = 8
APPLY_WAIT_S, APPLY_POLL_S = 30.0, 0.005
SHORT_REST_BYTES = OLD_FRAMES_BYTES = 8 << 20
RESTART_BYTES, QUICK_S = 4 << 20, 0.02
"""A WAL of this size is restarted before its limit, if moving it took less than this long."""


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
        for _ in range(MAX_ROUNDS):  # Each round is shorter than the last, which shortens the pause.
            before_bytes, size_bytes = size_bytes, await _move(machine)
            if size_bytes - before_bytes < SHORT_REST_BYTES:
                break
    elif not (is_cheap or machine.space.should_reclaim):
        return
    with machine.writer_paused():  # Pause first, because bulk batches can follow one another without a gap.
        deadline = time.monotonic() + APPLY_WAIT_S
        while machine.is_applying and time.monotonic() < deadline:  # noqa: ASYNC110 - no event
            await asyncio.sleep(APPLY_POLL_S)
        if not (machine.is_applying or machine.has_long_reads()):
            await asyncio.to_thread(machine.checkpoint, restart=True, truncate=truncate)


async def _move(machine: Machine) -> int:
    with machine.wal_pinned():
        return await asyncio.to_thread(machine.checkpoint)
