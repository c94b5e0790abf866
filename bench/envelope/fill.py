"""Fills a cluster with one kind of object, and tries to add one past the limit."""

from __future__ import annotations

import asyncio
import math
import shutil
import time
from contextlib import suppress
from itertools import count, islice

from bench.envelope.kinds import Kind
from bench.envelope.stage import RegistrationRejected, Stage
from raftos.errors import LimitReached, NoSpace

REJECTIONS = (LimitReached, NoSpace, RegistrationRejected)
QUICK_S = 1.0


class Filler:
    """It stops early once it has used its time, or half of the free disk space."""

    def __init__(self, stage: Stage, kind: Kind, seconds: float) -> None:
        self._stage = stage
        self._kind = kind
        self._left_s = seconds
        self._numbers = count()
        self._added = 0
        self._is_full = False
        self._reserve_bytes = shutil.disk_usage(stage.folder).free // 2

    async def size(self) -> int:
        quotas = {each.name: each.value for each in await self._stage.admin.quota.list()}
        return quotas[self._kind.quota] if self._kind.quota else self._added

    async def fill(self, size: int) -> bool:
        """Return whether it reached the size, or was rejected before."""
        if self._kind.prepare and not self._added:
            await self._kind.prepare(self._stage)
        while not self._is_full and (missing := size - await self.size()) > 0:
            if self._left_s <= 0 or shutil.disk_usage(self._stage.folder).free < self._reserve_bytes:
                return False
            await self._add(min(math.ceil(missing / self._kind.step), 100 * self._kind.in_flight))
        return True

    async def _add(self, calls: int) -> None:
        numbers = islice(self._numbers, calls)
        end_s = time.monotonic() + self._left_s

        async def work() -> None:
            with suppress(*REJECTIONS):
                while time.monotonic() < end_s and (number := next(numbers, None)) is not None:
                    await self._kind.add(self._stage, number)
                    self._added += 1
                return
            self._is_full = True

        await asyncio.gather(*(work() for _ in range(self._kind.in_flight)))
        self._left_s = end_s - time.monotonic()

    async def exceed(self) -> tuple[bool, str]:
        """Whether one more gets a quick error that names the limit, and what happened."""
        kind = self._kind
        began_s = time.monotonic()
        try:
            await kind.add(self._stage, next(self._numbers))
        except REJECTIONS as error:
            took_s = time.monotonic() - began_s
            text = str(error)
            is_named = str(kind.limit) in text or bool(kind.quota and kind.quota in text)
            return is_named and took_s < QUICK_S, f"one more, {1000 * took_s:.0f} ms: {text}"
        return False, "one more was accepted"
