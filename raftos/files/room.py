"""Caches every member's free disk space, for choosing a placement group."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping

from raftos.chunks.content import CHUNK_BYTES
from raftos.member.health.reports import Report

FRESH_S = 1.0
REJECTED_S = 3.0


class Room:
    """`reports` queries all members. An upload waits for that only after a full disk has rejected it."""

    def __init__(self, reports: Callable[[], Awaitable[Mapping[str, Report]]]) -> None:
        self._reports = reports
        self._free_bytes: dict[str, int] = {}
        self._refreshed_s = 0.0
        self._refreshing: asyncio.Task[None] | None = None
        self._rejected: dict[int, float] = {}

    def free_bytes(self) -> Mapping[str, int]:
        """Return each member's last reported free space, and start a refresh if it is out of date."""
        if time.monotonic() > self._refreshed_s + FRESH_S:
            self._refreshed_s = time.monotonic()
            self._refreshing = asyncio.create_task(self.refresh(), name="ask for free space")
        return self._free_bytes

    async def refresh(self) -> None:
        """Query all members for their free space."""
        reports = await self._reports()
        self._free_bytes = {member: each.store.free_bytes for member, each in reports.items() if each.store}

    async def request_other_holder(self, group: int, holders: tuple[str, ...]) -> bool:
        """Report a group whose upload a full disk rejected. Returns whether the planner can help."""
        await self.refresh()
        self._rejected[group] = time.monotonic() + REJECTED_S
        return any(free >= CHUNK_BYTES for member, free in self._free_bytes.items() if member not in holders)

    def rejected_groups(self) -> list[int]:
        """Return the placement groups for which a full disk has recently rejected an upload."""
        now_s = time.monotonic()
        self._rejected = {group: until_s for group, until_s in self._rejected.items() if until_s > now_s}
        return list(self._rejected)

    async def close(self) -> None:
        if self._refreshing:
            self._refreshing.cancel()
            await asyncio.gather(self._refreshing, return_exceptions=True)
