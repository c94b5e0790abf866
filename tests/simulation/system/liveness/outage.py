"""No majority is left. Checks each row of "Clients in an outage" in `docs/guarantees.md`."""

from __future__ import annotations

import asyncio
import io
import time
from contextlib import AsyncExitStack

import pytest

from raftos.client import outages
from raftos.client.snapshot import SnapshotSource
from raftos.errors import Unavailable
from tests.simulation.system.liveness import followers
from tests.simulation.system.workloads import FOREVER

TIMEOUT_S = 6
LOCK_TTL_S = 5
WAIT_S = 12
OUTAGE_S = 16
"""Enough for a stream to notice a frozen member, and then for the client's timeout."""
STATUS_S = 3
SLACK_S = 0.5
WATCHDOG_S = 3
"""A transfer watches its progress, so its last attempt can outlast the deadline."""
RETURN_S = 20


class Outage:
    def __init__(self, cluster, fault):
        self._cluster = cluster
        self._fault = fault
        self._clients = AsyncExitStack()
        self._warnings = []

    async def run(self):
        cluster = self._cluster
        cluster.patch.setattr(outages, "warn", self._warnings.append)
        broken = cluster.random.sample(cluster.members, len(cluster.members) // 2 + 1)
        async with self._clients:
            client = self._new_client()
            await followers.prepare(client)
            following = followers.Followers(cluster.runtime)
            await self._clients.enter_async_context(following.running(self._new_client()))
            task = await client.tasks.submit(FOREVER, losses=9)
            lock = await self._new_client().lock("held", ttl_s=LOCK_TTL_S).acquire()
            endless_wait = asyncio.create_task(self._new_client().tasks.wait(task.id))
            limited_wait = asyncio.create_task(self._check_wait_deadline(task.id))
            await asyncio.sleep(1)
            with self._fault(cluster, broken):
                await asyncio.gather(
                    asyncio.sleep(OUTAGE_S), limited_wait, self._check_holder(lock), self._check_new_clients()
                )
                assert not endless_wait.done()
                assert len(self._warnings) >= 4, "the wait, watch, mirror and chat follower must each warn"
            async with asyncio.timeout(RETURN_S):
                await cluster.until("a leader", cluster.leader)
                await following.receive(*await followers.publish(client))
                await client.tasks.cancel(task.id, force=True)
                assert (await endless_wait).state == "cancelled"

    def _new_client(self):
        members = self._cluster.random.sample(self._cluster.members, len(self._cluster.members))
        client = self._cluster.client(*members, timeout_s=TIMEOUT_S)
        self._clients.push_async_callback(client.close)
        return client

    async def _check_wait_deadline(self, task_id):
        await _expect_failure(self._new_client().tasks.wait(task_id, timeout_s=WAIT_S), TimeoutError, WAIT_S)

    async def _check_holder(self, lock):
        await asyncio.sleep(LOCK_TTL_S / 2)
        assert not lock.lost
        await asyncio.sleep(LOCK_TTL_S / 2)
        assert lock.lost

    async def _check_new_clients(self):
        await asyncio.sleep(2)  # The leader steps down.
        calls = (
            self._new_client().kv.put("a", "1"),
            self._new_client().kv.get(followers.KEY),
            self._new_client().files.put("/a", b"1"),
            SnapshotSource(self._new_client()._core, stale=False).download(io.BytesIO()),
            self._new_client().kv.watch("a").__aenter__(),
            self._new_client().kv.mirror("a").__aenter__(),
            self._new_client().chat.follow(followers.ROOM).__aenter__(),
        )
        failures = [_expect_failure(call, Unavailable, TIMEOUT_S) for call in calls]
        download = self._new_client().files.cat("/a")
        failures.append(_expect_failure(download, Unavailable, TIMEOUT_S, WATCHDOG_S))
        await asyncio.gather(*failures, self._check_status(), self._check_stale_read())

    async def _check_status(self):
        async with asyncio.timeout(STATUS_S):
            status = await self._new_client().status()
        assert "NO_QUORUM" in {alarm.alarm for alarm in status.alarms}

    async def _check_stale_read(self):
        item = await self._new_client().kv.get(followers.KEY, stale=True)
        assert item.value == b"1"


async def _expect_failure(call, error_class, after_s, late_s=SLACK_S):
    began_s = time.monotonic()
    with pytest.raises(error_class):
        await call
    took_s = time.monotonic() - began_s
    assert -SLACK_S <= took_s - after_s <= late_s, f"{call.__qualname__} failed after {took_s:.1f} s"
