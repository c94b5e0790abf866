"""Waits for a snapshot of this member for as long as the work on it advances."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from raftos.common.progress import OnPhase, StallTimer, ignore_phase
from raftos.consensus.base import Snapshot
from raftos.errors import NotReady
from raftos.member.member import Member

REPORT_S = 1.0


@asynccontextmanager
async def held_snapshot(
    member: Member, index: int | None = None, on_phase: OnPhase = ignore_phase
) -> AsyncIterator[Snapshot]:
    """Hold a snapshot that includes the applied entry `index`, by default the last.

    Raises NotReady if the work stalls, and the errors of `Consensus.snapshot`.
    """
    work = member.machine.work
    timer = StallTimer()
    request = asyncio.create_task(member.consensus.snapshot(None, index), name="snapshot")
    try:
        while not (await asyncio.wait([request], timeout=REPORT_S))[0]:
            if timer.has_expired(work.position):
                raise NotReady(
                    f"the snapshot of {member.config.name} has made no progress for {timer.timeout_s:g} s "
                    f"({work.phase}); check its disk, or try another member"
                )
            on_phase(work.phase)
        yield request.result()
    finally:
        if not request.cancel() and not request.cancelled() and request.exception() is None:
            request.result().__exit__()
