"""Clients that know only a balancer, or a name with the addresses of all members."""

import asyncio
import time
from contextlib import AsyncExitStack

import pytest

from raftos.errors import NoQuorum
from tests.simulation.system.cluster import simulate
from tests.simulation.system.liveness import lasting_faults
from tests.simulation.system.one_address import Balancer, shared_name
from tests.simulation.system.workloads import LARGE_BYTES, durable_replicas

slow = pytest.mark.slow


def dials(cluster, target):
    return sum(
        source.name == "scenario" and server is target for source, server, _ in cluster.network.connections
    )


@pytest.mark.parametrize(
    "fault",
    [
        lasting_faults.cut_singly,
        pytest.param(lasting_faults.full_disks, marks=slow),
        pytest.param(lasting_faults.hung_disks, marks=slow),
        pytest.param(lasting_faults.sending_nothing, marks=slow),
    ],
)
def test_clients_of_a_balancer_leave_a_broken_member(fault):
    async def scenario(cluster):
        balancer = Balancer(cluster)
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(cluster.client(balancer)) for _ in cluster.members]
            for client in clients:
                await client.kv.put("a", "x")
            assert dials(cluster, balancer.host) == len(clients), "each member has one client"
            locks = [await client.lock(f"l{number}").acquire() for number, client in enumerate(clients)]
            with fault(cluster, cluster.followers()[:1]):
                for _ in range(4):
                    await asyncio.sleep(3)
                    for client in clients:
                        await client.kv.put("a", "x")
                        await client.kv.get("a")
                assert not any(lock.lost for lock in locks)

    simulate(scenario)


@slow
def test_election_closes_no_connection():
    async def scenario(cluster):
        member = cluster.followers()[0]
        async with cluster.client(member, attempt_timeout_s=0.4) as client:
            await client.kv.put("a", "x")
            await asyncio.sleep(5)
            with lasting_faults.frozen(cluster, [cluster.leader()]):
                await client.kv.get("a")
                await client.kv.get("a")
        assert dials(cluster, member) == 1

    simulate(scenario)


@slow
def test_outage_behind_a_balancer_raises_no_quorum_and_keeps_stale_reads():
    async def scenario(cluster):
        async with cluster.client(Balancer(cluster), timeout_s=2) as client:
            await client.kv.get("a", default=None, stale=True)
            await client.kv.put("a", "x")
            await client.files.put("/a", b"x")
            await asyncio.sleep(1)
            await client.files.cat("/a", stale=True)
            with lasting_faults.cut_singly(cluster, cluster.members):
                await asyncio.sleep(5)
                for _ in range(2):
                    with pytest.raises(NoQuorum):
                        await client.kv.put("a", "y")
                    assert (await client.kv.get("a", stale=True)).value == b"x"
                    assert await client.files.cat("/a", stale=True) == b"x"
                    assert (await client.status()).leader is None

    simulate(scenario)


@slow
def test_reconnections_to_a_member_that_fails_immediately_are_paced():
    async def scenario(cluster):
        member = cluster.followers()[0]
        async with cluster.client(member, timeout_s=5) as client:
            with lasting_faults.full_disks(cluster, [member]):
                await client.kv.put("a", "x")
                await asyncio.sleep(3)
                with pytest.raises(NoQuorum):
                    await client.kv.get("a")
        assert 2 <= dials(cluster, member) <= 11

    simulate(scenario)


def silent(cluster, broken):
    return cluster.isolated(*broken)


@slow
@pytest.mark.parametrize("fault", [silent, lasting_faults.frozen, lasting_faults.cut_as_group])
def test_name_leads_to_the_majority_and_tries_failed_addresses_last(fault):
    async def scenario(cluster):
        name = shared_name(cluster)
        with fault(cluster, cluster.members[:2]):
            await asyncio.sleep(4)
            for limit_s in (1.0, 0.1):
                began_s = time.monotonic()
                async with cluster.client(endpoints=[name]) as client:
                    await client.kv.put("a", "x")
                    assert time.monotonic() - began_s < limit_s
                    assert (await client.status()).leader

    simulate(scenario, members=5)


@slow
def test_name_serves_stale_reads_in_an_outage():
    async def scenario(cluster):
        with silent(cluster, cluster.members[::2]):
            await asyncio.sleep(3)
            async with cluster.client(endpoints=[shared_name(cluster)]) as client:
                assert await client.kv.get("a", default=None, stale=True) is None

    simulate(scenario)


@slow
def test_name_leads_to_a_distant_majority():
    async def scenario(cluster):
        near, *distant = cluster.members
        here = asyncio.get_running_loop().host
        with lasting_faults.cut_singly(cluster, [near]), cluster.network.delayed([here], distant, 1.2):
            await asyncio.sleep(3)
            async with cluster.client(endpoints=[shared_name(cluster)], attempt_timeout_s=2) as client:
                assert await client.kv.increment("a") == 1

    simulate(scenario)


@slow
def test_download_dials_again_if_its_member_reaches_no_replica():
    async def scenario(cluster):
        near, leader, far = cluster.members
        content = cluster.random.randbytes(LARGE_BYTES)
        async with cluster.client(far) as writer, cluster.client(endpoints=[shared_name(cluster)]) as reader:
            await writer.leader.transfer(leader.name)
            await writer.files.mkdir("/d")
            await writer.files.set("/d", copies=1)
            await writer.files.put("/d/a", content)
            assert durable_replicas(cluster, content) == [far]
            with cluster.network.delayed([near], [far]), cluster.network.delayed([far], [near]):
                await asyncio.sleep(10)
                assert await reader.files.cat("/d/a") == content

    simulate(scenario)


@slow
@pytest.mark.parametrize("size_bytes", [100, LARGE_BYTES])
def test_upload_dials_again_if_its_member_reaches_too_few_replicas(size_bytes):
    async def scenario(cluster):
        near, leader, *far = cluster.members
        async with (
            cluster.client(leader) as admin,
            cluster.client(endpoints=[shared_name(cluster)]) as writer,
        ):
            await admin.leader.transfer(leader.name)
            await admin.files.mkdir("/d")
            await admin.files.set("/d", copies=5)
            await admin.files.put("/d/first", b"1")
            with cluster.network.delayed([near], far), cluster.network.delayed(far, [near]):
                await asyncio.sleep(5)
                content = cluster.random.randbytes(size_bytes)
                await writer.files.put("/d/a", content)
                assert await admin.files.cat("/d/a") == content

    simulate(scenario, members=5)
