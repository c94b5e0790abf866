"""Rejects growing writes before the disks that a quorum needs are full.

A member whose disk has only its reserve left (`state/space.py`) notifies its peers. Any member then rejects
growing writes unless the reachable voters that have space form a majority. They are rejected before the log,
so that their payloads do not fill the journal.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Mapping
from contextlib import suppress

from raftos.common.timers import coalesced
from raftos.consensus.base import Consensus
from raftos.errors import NoSpace, RaftosError
from raftos.member.requests.proposer import Write
from raftos.state.machine import Machine

NOTICE = b"disk"
MEASURE_S = 0.25
MEASURE_LOW_S = 0.02
MEASURE_AMPLE_S = 1.0
AMPLE_BYTES = 16 << 30
REPEAT_S = 1.0
NOTICE_VALID_S = 5.0
_FULL = b"full"


class DiskGuard:
    def __init__(self, consensus: Consensus, machine: Machine) -> None:
        self._consensus = consensus
        self._machine = machine
        self._full_until_s: dict[str, float] = {}
        """The time until which each member's disk counts as full, by member id, including this member."""

    @property
    def is_rejecting(self) -> bool:
        """Whether a majority of the voters is reachable, but too few of them have disk space."""
        if not self._full_until_s:
            return False
        status = self._consensus.status()
        now_s = time.monotonic()
        self._full_until_s = {
            each: until_s for each, until_s in self._full_until_s.items() if until_s > now_s
        }
        reachable = {status.member_id, *status.connected}.intersection(status.voters)
        return 2 * len(reachable - self._full_until_s.keys()) <= len(status.voters) < 2 * len(reachable)

    async def rejections(self, writes: Mapping[int, Write], deadline: float) -> dict[int, RaftosError]:
        """Return the errors of growing writes, by position. A retry of an applied write gets its result."""
        growing = {
            place: request_id
            for place, (request_id, command) in writes.items()
            if self._machine.grows(command)
        }
        try:
            if any(growing.values()):
                await self._consensus.read_barrier(deadline)
        except RaftosError as error:
            return dict.fromkeys(growing, error)
        rejection = NoSpace(
            "the members' disks are nearly full, so only reads and deletes are served; delete data or "
            "enlarge the disks (`raftos status`)"
        )
        return {
            place: rejection
            for place, request_id in growing.items()
            if request_id is None or not self._machine.has_result(request_id)
        }

    async def run(self) -> None:
        """Measure this member's disk until cancelled."""
        own_id = self._consensus.status().member_id
        was_full = False
        repeat_at_s = 0.0
        async with asyncio.TaskGroup() as notices:
            while True:
                with suppress(OSError, sqlite3.Error):  # Writes report a failing disk.
                    self._machine.measure_space()
                space = self._machine.space.latest
                is_full = space is not None and space.is_full
                if is_full != was_full or (is_full and time.monotonic() >= repeat_at_s):
                    was_full = is_full
                    repeat_at_s = time.monotonic() + REPEAT_S
                    content = _FULL if is_full else b""
                    await self.receive(own_id, content)
                    for peer in self._consensus.status().connected:
                        notices.create_task(self._notify(peer, content))
                is_ample = space and space.free_bytes - space.reserve_bytes > AMPLE_BYTES
                pause_s = coalesced(MEASURE_AMPLE_S if is_ample else MEASURE_S)
                await asyncio.sleep(MEASURE_LOW_S if space and space.is_low else pause_s)

    async def _notify(self, peer: str, content: bytes) -> None:
        with suppress(RaftosError, TimeoutError):  # The notice is repeated, or expires.
            await self._consensus.ask(peer, b"%s %s" % (NOTICE, content), REPEAT_S)

    async def receive(self, member_id: str, content: bytes) -> bytes:
        """Record a member's notice that its disk is full, or has space again."""
        if content == _FULL:
            self._full_until_s[member_id] = time.monotonic() + NOTICE_VALID_S
        else:
            self._full_until_s.pop(member_id, None)
        return b""
