"""Overload for the seeded runs: bursts of writes, against limits low enough for the faults to fill them."""

from __future__ import annotations

import asyncio
from collections import Counter

from raftos.errors import Expired, OutcomeUnknown
from raftos.member import admission
from tests.simulation.system.workloads import Workload

LIMIT = 8


class Bursts(Workload):
    """An acknowledged write is applied once, and a rejected one never."""

    pause_s = 5.0

    async def prepare(self, client):
        self._acknowledged, self._unknown = Counter(), Counter()
        self.cluster.patch.setattr(admission, "MIN_WRITES", LIMIT)
        self.cluster.patch.setattr(admission, "MAX_WRITES", LIMIT)
        self.cluster.patch.setattr("raftos.client.http.batcher.BATCH_ITEMS", LIMIT)

    async def step(self, client, name):
        async def put(key):
            self._acknowledged[key] += 0
            try:
                await client.kv.put(key, "")
            except (OutcomeUnknown, Expired):
                self._unknown[key] += 1
                raise
            self._acknowledged[key] += 1

        puts = (put(f"burst/{name}/{number}") for number in range(6 * LIMIT))
        for error in filter(None, await asyncio.gather(*puts, return_exceptions=True)):
            raise error

    async def verify(self, client):
        versions = Counter({item.key: item.version async for item in client.kv.list("burst/")})
        for key, count in self._acknowledged.items():
            self.require(
                0 < count <= versions[key] <= count + self._unknown[key],
                f"{key} has version {versions[key]} after {count} writes and {self._unknown[key]} unknown",
            )
