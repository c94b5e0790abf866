"""Keeps a starting member unready until it can stand in for another, because a rollout waits only for that.

It waits for its links to the running voters and for its file replicas (`readiness.py`). With a new store, it
waits without a time limit for the proof that every placement group has its replicas, on whichever members.
Once ready, a member does not wait again, so it stays in its Service while another member is down.
"""

from __future__ import annotations

import asyncio
import time

import structlog

from raftos.errors import Unavailable
from raftos.member.health.monitor import ASK_TIMEOUT_S, PROOF_TIMEOUT_S
from raftos.member.health.readiness import (
    are_all_cold_disks_offline,
    link_obstacle,
    new_store_obstacle,
    restart_obstacle,
)
from raftos.member.member import Member

MAX_WAIT_S = 180.0
"""The longest wait, except for the replicas on a new disk. DNS caches expire sooner."""
MIN_PAUSE_S = 0.02
MAX_PAUSE_S = 1.0
CATCH_UP_S = 5.0

_log = structlog.get_logger(__name__)


class Startup:
    def __init__(self, member: Member, *, is_new_disk: bool, may_be_unmounted: bool = False) -> None:
        """Prepare the wait of a starting member.

        `may_be_unmounted` says that the disk counts as new only because its cold directory is missing.
        """
        self._may_be_unmounted = may_be_unmounted
        self._member = member
        self._is_new_disk = is_new_disk
        self._poll_timeout_s = ASK_TIMEOUT_S
        self.waits_for: str | None = None
        """Why this member is not ready yet; None once it has been."""

    def begin(self) -> None:
        """Mark the member as not ready, until `wait` has finished."""
        self._set("this member has not checked its links and file replicas yet")

    def _set(self, reason: str | None) -> None:
        """Record what the member waits for, or None once it is ready."""
        self.waits_for = reason
        self._member.is_starting = reason is not None

    async def wait(self) -> None:
        """Poll the cluster until nothing keeps this member from being ready."""
        began_s = serving_s = time.monotonic()
        while self.waits_for:
            if self._member.not_ready():
                serving_s = time.monotonic()
            else:
                self._set(await self._obstacle(is_overdue=time.monotonic() - serving_s > MAX_WAIT_S))
            if self.waits_for:
                await asyncio.sleep(min(MIN_PAUSE_S + (time.monotonic() - began_s) / 20, MAX_PAUSE_S))

    async def _obstacle(self, *, is_overdue: bool) -> str | None:
        """Return why this member is not ready yet, or None. If `is_overdue`, only a new disk still waits."""
        member = self._member
        try:  # A state that is a few entries behind may lack the uploads, or even this member.
            await member.authorizer.catch_up(time.monotonic() + CATCH_UP_S)
        except Unavailable as error:
            if self._is_new_disk or not is_overdue:
                return f"this member is starting: {error.message}"
        poll = await member.monitor.poll(self._poll_timeout_s)
        if poll.late:
            self._poll_timeout_s = PROOF_TIMEOUT_S
        # If the whole cluster lacks its cold disks, waiting for them would stop all other work too.
        is_shared_outage = self._may_be_unmounted and are_all_cold_disks_offline(poll)
        needs_proof = self._is_new_disk and not is_shared_outage
        unproved = new_store_obstacle(poll) if needs_proof else None
        if unproved:
            return f"this member is starting with a new disk: {unproved}"
        reason = link_obstacle(poll) if needs_proof else restart_obstacle(poll)
        if reason and is_overdue:
            _log.warning("reporting ready, although another member may not stop yet", reason=reason)
            return None
        return f"this member is starting: {reason}" if reason else None
