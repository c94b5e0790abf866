"""The periodic check of a member's data: its journal, the state's structure, then the state's contents.

The leader starts the comparison of contents (`member/health/content_check.py`). A member that has just
started does so too, because its disk may have changed while it was stopped. A member without peers compares
its rows with those that its snapshot and journal produce.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from contextlib import suppress

from raftos.common.pacing import Pacer
from raftos.consensus.base import Role
from raftos.consensus.journal.scrub import find_damage, find_missing
from raftos.consensus.replay import FAILURES, mismatch, replayed_digest, scratch_folder
from raftos.consensus.snapshots import CorruptSnapshot
from raftos.consensus.startup import Opened
from raftos.errors import RaftosError
from raftos.member.health.low_priority import run_in_background
from raftos.member.member import Member
from raftos.member.snapshot_wait import held_snapshot

FIRST_SCAN_S = 30.0
RETRY_S = 60.0
REST_SHARE = 9
"""The replay competes for the interpreter's lock, so it rests nine times as long as it works."""


class Scanner:
    def __init__(
        self, member: Member, opened: Opened | None = None, on_scanned: Callable[[], None] = lambda: None
    ) -> None:
        self._on_scanned = on_scanned
        self._member = member
        self._opened = opened
        if opened is not None:
            shutil.rmtree(scratch_folder(opened), ignore_errors=True)  # Left by a kill.

    async def run(self) -> float | None:
        """Scan once. A scan that could not be completed is repeated sooner."""
        try:
            is_complete = await self.scan()
            self._on_scanned()
        except Exception as error:  # Damage can raise anything.
            self._member.content_check.problem = str(error)
            raise RaftosError(f"the scan failed: {error!r}") from error
        return None if is_complete else min(self._member.config.scan_interval_ms / 1000, RETRY_S)

    async def scan(self) -> bool:
        """Check the state once; returns whether that was possible. Damage stops the member from serving."""
        member = self._member
        check = self._member.content_check
        if member.lost:
            return True
        if self._opened is not None:
            journal = member.machine.folder.with_name("journal")
            pace = Pacer(lambda: member.machine.applied_index)
            damage = await run_in_background(find_damage, journal, pace)
            member.trust.journal_damage = damage or await find_missing(journal, self._opened.journal)
        first, *others = await run_in_background(member.machine.tables)
        pacer = Pacer(lambda: member.machine.applied_index)
        if damage := await run_in_background(lambda: member.machine.damage(first, *others, pace=pacer)):
            member.distrust(damage)
            return True
        status = member.consensus.status()
        is_alone = len(status.voters) == 1 and status.member_id in status.voters and not status.learners
        if status.role != Role.LEADER and check.digests and not check.problem:
            return True
        if not status.has_quorum or not await check.start_round():
            return False
        await check.wait()
        if check.problem or not check.digests:
            return False
        return await self._compare_with_replay(self._opened) if is_alone and self._opened else True

    async def _compare_with_replay(self, opened: Opened) -> bool:
        """Compare the last digest with a replay of the log; False if that was not possible."""
        member = self._member
        check = self._member.content_check
        if (space := member.machine.space.latest) and space.is_low:  # The copy would take the reserve.
            return False
        index, digest = check.digests[-1]
        try:
            expected = await replayed_digest(opened, member.config.cluster_id, index, rest_share=REST_SHARE)
        except FAILURES as error:
            check.problem = f"cannot replay its snapshot and journal: {error}"
            if isinstance(error, CorruptSnapshot):
                with suppress(RaftosError):
                    async with held_snapshot(member):
                        await asyncio.to_thread(opened.snapshots.keep, 1)
            return False
        if expected and expected.digest != digest:
            member.distrust(mismatch(index))
        return expected is not None
