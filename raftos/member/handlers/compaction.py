"""`cluster.compact`: replaces a member's state by a copy without free pages.

The member stops applying entries while it copies, but keeps storing and acknowledging them, so the quorum is
unaffected. One rename makes the synced copy current (`state/db_files.py`): a kill leaves either file, whole.
"""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog

from raftos.common.progress import Phase, StallTimer
from raftos.common.system import write_back
from raftos.consensus.base import Role
from raftos.errors import Moving, NoSpace, NotReady, RaftosError, Unavailable
from raftos.member.member import Member
from raftos.member.snapshot_wait import held_snapshot
from raftos.rpc.base import Identity
from raftos.rpc.cluster import COMPACT, REPEAT, TRANSFER_S, Compact, CompactedMember
from raftos.state import db_files
from raftos.state.machine import CannotApply
from raftos.state.state_file import CannotWrite

REQUEST = b"compact"
WAIT_S = 2.0
"""How long one request waits for the result."""
RESULT_KEPT_S = 10.0
RECLAIM_S = 1.5
"""The snapshot manager deletes spare snapshots and log segments within this time."""

_log = structlog.get_logger(__name__)


class CompactionService:
    def __init__(self, member: Member) -> None:
        self._member = member
        self._task: asyncio.Task[CompactedMember] | None = None
        self._requested_s = 0.0
        self._timer = StallTimer()
        self.served = (COMPACT.by(self._forward),)
        member.add_peer_handler(REQUEST, self._receive)

    async def _forward(self, request: Compact, _who: Identity, _deadline: float) -> CompactedMember:
        """Start or poll the compaction of the target member, locally or by RPC."""
        target_id = self._member.roster.id_of(request.target)
        if target_id == self._member.config.member_id:
            return await self._poll()
        try:
            response = await self._member.consensus.ask(target_id, REQUEST, 2 * WAIT_S)
        except Unavailable as error:
            raise type(error)(self._member.roster.with_names(error.message)) from error
        return msgspec.msgpack.decode(response, type=CompactedMember)

    async def _receive(self, _peer_id: str, _content: bytes) -> bytes:
        return msgspec.msgpack.encode(await self._poll())

    async def _poll(self) -> CompactedMember:
        """Start a compaction unless one is in progress, and wait a little for its result."""
        task = self._task
        is_abandoned = time.monotonic() - self._requested_s > RESULT_KEPT_S
        if task is None or (task.done() and is_abandoned):
            task = self._task = asyncio.create_task(self._compact(), name="compact")
            self._timer = StallTimer()
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
        self._requested_s = time.monotonic()
        if not self._timer.has_expired(self._member.machine.work.position):
            await asyncio.wait([task], timeout=WAIT_S)
        if not task.done():
            raise self._unfinished()
        self._task = None
        return task.result()

    def _unfinished(self) -> RaftosError:
        """Return the error for a compaction that is still running: NotReady if stalled, else Moving."""
        name = self._member.config.name
        work = self._member.machine.work
        if self._timer.has_expired(work.position):
            return NotReady(
                f"the compaction of {name} has made no progress for {self._timer.timeout_s:g} s "
                f"({work.phase}); check its disk"
            )
        return Moving(f"{name} is still being compacted ({work.phase}){REPEAT}")

    async def _catch_up(self) -> None:
        """Wait while the member applies the entries that arrived during the copy."""
        machine = self._member.machine
        timer = StallTimer()
        while self._member.consensus.status().trouble and not timer.has_expired(machine.applied_index):
            machine.work.report(Phase("catching up"))
            await asyncio.sleep(0.05)

    async def _compact(self) -> CompactedMember:
        """Compact this member's state, after transferring leadership, and return its old and new size."""
        member = self._member
        machine = self._member.machine
        consensus = self._member.consensus
        member.trust.require()
        if consensus.status().role == Role.LEADER and len(consensus.status().voters) > 1:
            await consensus.transfer(None, time.monotonic() + TRANSFER_S)
        before = machine.measure_space()
        machine.space.is_compacting = True
        try:
            await self._replace_state()
            await member.read_at_once(lambda _: None)  # The reader holds the old file open until it is used.
            await member.search_indexer.erase()
            after = machine.measure_space()
            await self._catch_up()
            async with held_snapshot(member):
                await asyncio.sleep(RECLAIM_S)
        finally:
            machine.space.is_compacting = False
        return CompactedMember(member.config.name, before.live_bytes + before.unused_bytes, after.live_bytes)

    async def _replace_state(self) -> None:
        """Pause applying entries, copy the state without its free pages, and switch to the copy."""
        machine = self._member.machine
        name = self._member.config.name
        deadline = time.monotonic() + WAIT_S
        with machine.writer_paused():
            while machine.is_applying and time.monotonic() < deadline:  # noqa: ASYNC110 - no event
                await asyncio.sleep(0.05)
            if machine.is_applying:
                raise NotReady(f"{name} is applying a migration or a large change; compact it afterwards")
            machine.pause_reason = "this member is compacting its state, and resumes automatically"
        copy = machine.folder / db_files.COMPACTED_NAME
        try:
            machine.save()
            await asyncio.to_thread(machine.copy_to, copy)
            await asyncio.to_thread(machine.work.run, lambda: _sync(copy), "syncing the copy")
            machine.replace_by_copy(copy)
        except (CannotApply, OSError, RaftosError) as error:
            self._member.trust.require()
            _log.error("compaction failed", reason=str(error))
            kind = NoSpace if isinstance(error, CannotWrite) else NotReady
            raise kind(f"{name} was not compacted: {error}") from error
        finally:
            machine.pause_reason = None
            with suppress(OSError):  # Opening the state removes it.
                db_files.remove(copy)


def _sync(path: Path) -> None:
    with path.open("rb") as file:
        write_back(file.fileno(), 0, path.stat().st_size)
        os.fsync(file.fileno())
