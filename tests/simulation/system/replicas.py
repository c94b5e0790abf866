"""The workload of a replicated class, with a snapshot every few commands and a log that is soon trimmed."""

from __future__ import annotations

import asyncio
import time

import raftos
from raftos.client.replicated import digests, replicator, sealer
from raftos.errors import Conflict
from raftos.state.domains.replicated import domain
from tests.history.operations import ABSENT, Cell
from tests.simulation.system.workloads import Keys

INSTANCE = "registers"
LOG_BYTES = 400


class Registers(raftos.Replicated):
    """Behaves like `kv`, so a command that is lost or applied twice shows in the next version."""

    cells: dict[str, tuple[int, str]] = {}  # noqa: RUF012 - a field's default

    @raftos.command
    def put(self, key: str, value: str, expect_version: int | None) -> int:
        version = self.get(key).version
        if expect_version not in (None, version):
            raise Conflict(f"{key} has version {version}")
        self.cells[key] = (version + 1, value)
        return version + 1

    @raftos.query
    def get(self, key: str) -> Cell:
        return Cell(*self.cells[key]) if key in self.cells else ABSENT


class Replicas(Keys):
    """Concurrent calls are linearizable, on replicas that catch up, follow the log or are newly loaded."""

    clients = 3

    async def prepare(self, client):
        await super().prepare(client)
        self.cluster.patch.setattr(replicator, "MIN_LOG_BYTES", LOG_BYTES)
        self.cluster.patch.setattr(domain, "KEEP_MS", self.random.choice((200, 3000)))
        rest_s = self.random.choice((0, 0.02, 0.5))
        for module in (digests, sealer):  # Real CPU time would make a seed's runs differ.
            self.cluster.patch.setattr(module, "rest_after", lambda _: time.monotonic() + rest_s)
        self._handles = {}

    async def step(self, client, name):
        if client not in self._handles:
            handle = await self._handle(client)
            if self.random.random() < 0.5:
                await client.replicated.stale(handle).get("a")  # From now on, it follows the log.
        read_and_write = super().step
        calls = [read_and_write(client, name) for _ in range(self.random.randint(1, 3))]
        # Every call must reach the history, also if another one fails.
        for error in await asyncio.gather(*calls, return_exceptions=True):
            if error:
                raise error

    async def _handle(self, client):
        if client not in self._handles:
            self._handles[client] = await client.replicated.open(INSTANCE, Registers)
        await asyncio.sleep(self.random.choice((0, 0, 0.002, 0.05)))  # Calls also arrive during a turn.
        return self._handles[client]

    async def _get(self, client, key):
        handle = await self._handle(client)
        return await handle.get(key)

    async def _put(self, client, key, value, expect_version):
        handle = await self._handle(client)
        return await handle.put(key, value, expect_version)

    async def check_delivery(self, writer, follower):
        """Return once a waiting replica has got another client's command."""
        handle = await self._handle(follower)
        waiter = asyncio.create_task(follower.replicated.wait(handle, lambda state: state.get("c").version))
        await asyncio.sleep(1)
        await self._put(writer, "c", "delivered", None)
        await waiter

    async def verify(self, client):
        async def is_trimmed():
            [instance] = await client.replicated.list()
            return instance.first == instance.snapshot > 0

        await self.cluster.until("a log that is trimmed up to its last snapshot", is_trimmed, poll_s=1)
        await super().verify(client)


class ShortLivedReplicas(Replicas):
    """Some steps use a new client, which loads a snapshot while others replace it."""

    async def step(self, client, name):
        if self.random.random() < 0.8:
            await super().step(client, name)
        else:
            async with self.cluster.client(timeout_s=2) as short_lived:
                await super().step(short_lived, name)
