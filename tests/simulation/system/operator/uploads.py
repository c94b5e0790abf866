"""The files that the operator must not lose."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress

from raftos.errors import Expired, NoSpace, Unavailable
from tests.simulation.history import Violation
from tests.simulation.system.operator.storage import has_replica
from tests.simulation.system.workloads import LARGE_BYTES

FIRST_FILES = 10
MAX_PAUSE_S = 3
BULK_FILES = 12
BULK_PAUSE_S = 0.2


class Uploads:
    def __init__(self, cluster, copies):
        self._cluster = cluster
        self._copies = copies
        self._numbers = itertools.count()
        self.stored = {}
        """The content of every acknowledged file."""

    async def prepare(self, client):
        await client.files.mkdir("/d")
        await client.files.set("/d", copies=self._copies)
        for _ in range(FIRST_FILES):
            await self._upload(client, LARGE_BYTES)

    async def run(self):
        random = self._cluster.random
        while True:
            await asyncio.sleep(random.uniform(0, MAX_PAUSE_S))
            async with self._cluster.client(random.choice(self._cluster.members), timeout_s=3) as client:
                with suppress(Unavailable, Expired, NoSpace):
                    await self._upload(client, random.choice((2000, 2000, LARGE_BYTES)))

    async def upload_in_bulk(self, host):
        """Upload large files through one member, each with a new client, which picks a placement group."""

        async def upload(delay_s):
            await asyncio.sleep(delay_s)
            async with self._cluster.client(host, timeout_s=30) as client:
                with suppress(Unavailable, NoSpace):
                    await self._upload(client, LARGE_BYTES)

        await asyncio.gather(*(upload(number * BULK_PAUSE_S) for number in range(BULK_FILES)))

    async def _upload(self, client, size_bytes):
        path = f"/d/{next(self._numbers)}"
        content = self._cluster.random.randbytes(size_bytes)
        await client.files.put(path, content)
        self._cluster.runtime.note("stored", path)
        self.stored[path] = content

    def require_replicas(self, paths, count):
        """Look at the members' disks. Small files are only read at the end."""
        for path in paths:
            content = self.stored[path]
            hosts = [host for host in self._cluster.members if has_replica(host, content)]
            if len(content) >= LARGE_BYTES and len(hosts) < count:
                raise Violation(f"the check passed, but {path} needs {count} replicas, and is on {hosts}")

    async def verify(self, client):
        for path, content in list(self.stored.items()):
            if await client.files.cat(path) != content:
                raise Violation(f"{path} has the wrong content")
