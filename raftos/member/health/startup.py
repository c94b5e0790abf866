"""Keeps a starting member unready until it can stand in for another, because a rollout waits only for that.

It waits for its own blockers (`maintenance.py`): its links to the running voters, and its file replicas. A
new disk also waits for the replicas of the running members, which have taken over some of the lost disk's.
Once ready, a member does not wait again, so it stays in its Service while another member is down.
"""

from __future__ import annotations

import asyncio
import time

import structlog

from raftos.errors import Unavailable
from raftos.member.member import Member
from raftos.rpc.cluster import LINK, REPLICAS

MAX_WAIT_S = 180.0
"""The longest wait, except for the replicas on a new disk. DNS caches expire sooner."""
MIN_PAUSE_S, MAX_PAUSE_S = 0.02, 1.0
CATCH_UP_S = 5.0

_log = structlog.get_logger(__name__)


class Startup:
    def __init__(self, member: Member, *, is_new_disk: bool) -> None:
        self._member, self._is_new_disk = member, is_new_disk
        self.waits_for: str | None = None
        """Why this member is not ready yet; None once it has been."""

    def begin(self) -> None:
        self._set("this member has not checked its links and file replicas yet")

    def _set(self, reason: str | None) -> None:
        self.waits_for, self._member.is_starting = reason, reason is not None

    async def wait(self) -> None:
        began_s = serving_s = time.monotonic()
        while self.waits_for:
            if self._member.not_ready():
                serving_s = time.monotonic()
            else:
                self._set(await self._obstacle(is_overdue=time.monotonic() - serving_s > MAX_WAIT_S))
            if self.waits_for:
                await asyncio.sleep(min(MIN_PAUSE_S + (time.monotonic() - began_s) / 20, MAX_PAUSE_S))

    async def _obstacle(self, *, is_overdue: bool) -> str | None:
        member = self._member
        try:  # A state that is a few entries behind may lack the uploads, or even this member.
            await member.consensus.read_barrier(time.monotonic() + CATCH_UP_S)
        except Unavailable as error:
            if self._is_new_disk or not is_overdue:
                return f"this member is starting: {error.message}"
        reports, blockers = await member.monitor.temporary_blockers()
        own = [each for each in blockers if each.node in {member.config.name, None}]
        # After a stop of all members, waiting would only prolong the outage.
        may_wait = not is_overdue and any(not each.is_starting for each in reports.values())
        kinds = {LINK, REPLICAS} if may_wait else {REPLICAS} if self._is_new_disk else set()
        empty = {each for each, report in reports.items() if report.store and report.store.is_empty}
        if empty.issuperset(member.monitor.member_ids()):
            kinds.discard(REPLICAS)  # Nothing can be fetched: a restore sends the contents to ready members.
        if reason := next((each.message for each in own if each.kind in kinds), None):
            return f"this member is starting: {reason}"
        # Versions before 0.7.0 report a lost chunk like a late one, so the wait might not end.
        is_reported = all(each.store.unchecked is not None for each in reports.values() if each.store)
        refilling = [each for each in blockers if each.kind == REPLICAS]
        if self._is_new_disk and REPLICAS in kinds and is_reported and refilling:
            return f"this member is starting, and waits for {refilling[0].node}: {refilling[0].message}"
        if is_overdue and own:
            _log.warning("reporting ready, although another member may not stop yet", reason=own[0].message)
        return None
