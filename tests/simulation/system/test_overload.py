"""More calls than the cluster can serve. Virtual CPUs are never busy, so slow links limit the capacity."""

import asyncio
import time
from collections import Counter
from contextlib import contextmanager

import pytest

from raftos.errors import NoQuorum, OutcomeUnknown, Overloaded
from raftos.member import admission
from raftos.state.domains.kv import Written
from tests.simulation.system import faults
from tests.simulation.system.cluster import PEER_PORT, simulate


@contextmanager
def low_capacity(cluster):
    """Each member commits one batch at a time, in about 0.3 s."""
    cluster.patch.setattr(admission, "MIN_WRITES", 16)
    cluster.patch.setattr(admission, "MAX_WRITES", 16)
    cluster.patch.setattr("raftos.client.http.batcher.BATCH_ITEMS", 16)
    with cluster.network.delayed(cluster.members, cluster.members, 0.1, PEER_PORT):
        yield


async def put_all(client, count):
    calls = (client.kv.put("counter", "") for _ in range(count))
    return Counter(map(type, await asyncio.gather(*calls, return_exceptions=True)))


def test_gather_outlasts_the_default_timeout_and_its_client_keeps_a_lock():
    async def scenario(cluster):
        with low_capacity(cluster):
            await asyncio.sleep(8)
            async with cluster.client() as client, client.lock("a", ttl_s=3) as lock:
                began_s = cluster.runtime.now_s
                assert await put_all(client, 2000) == {Written: 2000}
                assert cluster.runtime.now_s - began_s > 15
                assert not lock.lost
                assert (await client.kv.get("counter")).version == 2000

    simulate(scenario, trace=False)


def test_explicit_timeout_is_a_deadline_and_overloaded_writes_are_not_applied():
    async def scenario(cluster):
        with low_capacity(cluster):
            await asyncio.sleep(8)
            async with cluster.client(timeout_s=4) as client:
                outcomes = await asyncio.wait_for(put_all(client, 2000), 4.1)
                assert set(outcomes) == {Written, Overloaded}
                await asyncio.sleep(3)
                assert (await client.kv.get("counter")).version == outcomes[Written]

    simulate(scenario, trace=False)


@pytest.mark.slow
def test_queued_calls_without_a_quorum_end_in_time_and_are_not_called_overloaded():
    async def scenario(cluster):
        async with cluster.client(cluster.leader()) as client:
            await client.kv.put("a", "")
            with cluster.isolated(*cluster.followers()):
                outcomes = await asyncio.wait_for(put_all(client, 4000), 10.1)
            assert set(outcomes) == {NoQuorum, OutcomeUnknown}

    simulate(scenario, trace=False)


@pytest.mark.parametrize(("sync_s", "delay_s", "is_raised"), [(0.7, 0, True), (0, 0.25, False)])
def test_more_writes_are_admitted_for_slow_disks_but_not_for_congested_links(sync_s, delay_s, is_raised):
    async def scenario(cluster):
        leader = cluster.leader()
        writes = leader.driver._handler.__self__.admission.writes
        for member in cluster.members:
            member.sync_s = sync_s
        with cluster.network.delayed(cluster.members, cluster.members, delay_s, PEER_PORT):
            async with cluster.client(leader) as client:
                load = asyncio.gather(*(client.kv.put("a", bytes(1_000_000)) for _ in range(8)))
                limits = []
                while not load.done():
                    await asyncio.sleep(0.05)
                    limits.append(writes.capacity)
                await load
                assert (max(limits) > admission.MIN_WRITES) is is_raised

    simulate(scenario, trace=False)


def test_lock_survives_a_busy_member_that_freezes():
    async def scenario(cluster):
        busy, other = cluster.followers()
        async with cluster.client(busy, other) as client, client.lock("a", ttl_s=3) as lock:
            client._core.open_pool().pick().record_latency(time.monotonic() - 5, Overloaded(""))
            with faults.pause(cluster, busy):
                await asyncio.sleep(4)
                assert not lock.lost

    simulate(scenario, trace=False)
