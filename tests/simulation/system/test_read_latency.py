"""A read or a renewal does not wait for the slow writes of its own client."""

import asyncio

import pytest

from raftos.client.http.pool import Pool
from raftos.state.domains.kv import Get, Put
from tests.simulation.system.cluster import simulate

SLOW_SYNC_S = 0.02
HELD_SYNC_S = 0.8


async def write_for_a_while(cluster, client, sync_s):
    for host in cluster.members:
        host.sync_s = sync_s
    for _ in range(20):
        await client.kv.put("read", "old")


@pytest.mark.parametrize("writes", [1, 40])
@pytest.mark.slow
def test_read_returns_before_earlier_writes_whose_sync_is_held(writes):
    async def scenario(cluster):
        async with cluster.client(cluster.leader()) as client:
            await write_for_a_while(cluster, client, SLOW_SYNC_S)
            for host in cluster.members:
                host.sync_s = HELD_SYNC_S
            held = []
            for _ in range(writes):
                held.append(asyncio.create_task(client.kv.put("written", "new")))
                await asyncio.sleep(0.002)

            item = await asyncio.create_task(client.kv.get("read"))

            assert item.value == b"old"
            assert not any(write.done() for write in held)
            await asyncio.gather(*held)
            assert (await client.kv.get("written")).version == writes

    simulate(scenario)


@pytest.mark.slow
def test_get_sees_a_slow_put_of_the_same_loop_iteration():
    async def scenario(cluster):
        async with cluster.client(cluster.followers()[0]) as client:
            await write_for_a_while(cluster, client, SLOW_SYNC_S)
            _, item = await asyncio.gather(client.kv.put("read", "new"), client.kv.get("read"))
        assert item.value == b"new"

    simulate(scenario)


@pytest.mark.slow
def test_reads_share_the_batches_of_writes_again_once_those_are_quick(monkeypatch):
    bodies = []
    begin = Pool.begin

    def record(pool, endpoint, request, *rest):
        bodies.append(request.body)
        return begin(pool, endpoint, request, *rest)

    async def scenario(cluster):
        async with cluster.client(cluster.leader()) as client:
            await write_for_a_while(cluster, client, SLOW_SYNC_S)
            await write_for_a_while(cluster, client, 0.0001)
            monkeypatch.setattr(Pool, "begin", record)
            await asyncio.gather(client.kv.put("written", "new"), client.kv.get("read"))
        assert any(b"kv.put" in body and b"kv.get" in body for body in bodies)

    simulate(scenario)


@pytest.mark.slow
def test_lock_renewal_overtakes_large_writes():
    sync_s = 0.3

    async def scenario(cluster):
        async with cluster.client(cluster.leader()) as client, client.lock("held", ttl_s=60) as lock:
            for host in cluster.members:
                host.sync_s = sync_s
            writes = asyncio.gather(*(client.kv.put("written", bytes(500_000)) for _ in range(16)))
            await asyncio.sleep(0.05)

            async with asyncio.timeout(3 * sync_s):
                await client.lock.renew("held", lock.token, ttl_s=60)

            assert not writes.done()
            await writes

    simulate(scenario)


@pytest.mark.slow
def test_explicit_batch_stays_together_while_writes_are_slow():
    async def scenario(cluster):
        async with cluster.client(cluster.leader()) as client:
            await write_for_a_while(cluster, client, SLOW_SYNC_S)

            _, item = await client.batch([Put("read", b"new"), Get("read")])

            assert item.value == b"new"

    simulate(scenario)
