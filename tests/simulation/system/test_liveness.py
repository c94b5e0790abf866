"""Fixed seeds of the liveness mode, and lasting faults that seeds seldom reach."""

import asyncio

import pytest

from raftos.chunks.content import name_of
from raftos.client.backup.chunk_reader import ChunkReader
from raftos.errors import NoQuorum
from tests.simulation.system.cluster import simulate
from tests.simulation.system.liveness import lasting_faults
from tests.simulation.system.liveness.seeds import run_seed
from tests.simulation.system.workloads import LARGE_BYTES, durable_replicas

pytestmark = pytest.mark.timeout(300)


@pytest.mark.parametrize("seed", [0, 28, 25], ids=["cut_off", "hung_disk", "outage"])
def test_seed_is_served(seed):
    assert run_seed(seed, trace=True)


def test_status_passes_over_a_member_that_is_cut_off():
    async def scenario(cluster):
        first, *others = cluster.members
        with lasting_faults.cut_singly(cluster, [first]):
            await asyncio.sleep(5)
            async with cluster.client(first, *others) as client:
                status = await client.status()
        assert status.member != first.name
        assert status.leader is not None

    simulate(scenario)


@pytest.mark.slow
def test_one_endpoint_and_stale_reads_stay_with_a_member_that_is_cut_off():
    async def scenario(cluster):
        first, *others = cluster.members
        async with cluster.client(*others) as majority, cluster.client(first, timeout_s=1) as single:
            await single.kv.put("a", "old")
            with lasting_faults.cut_singly(cluster, [first]):
                await asyncio.sleep(2)
                await majority.kv.put("a", "new")
                status = await single.status()
                assert status.member == first.name
                assert status.leader is None
                with pytest.raises(NoQuorum):
                    await single.kv.get("a")
                async with cluster.client() as reader:
                    for _ in range(3):
                        assert (await reader.kv.get("a", stale=True)).value == b"old"

    simulate(scenario)


@pytest.mark.slow
def test_backup_does_not_take_an_outage_for_a_missing_chunk():
    async def scenario(cluster):
        async with cluster.client(timeout_s=2) as client:
            reader = ChunkReader(client._core)
            await reader.refresh()
            with lasting_faults.dead(cluster, cluster.members[1:]), pytest.raises(NoQuorum):
                await reader.read(0, [name_of(b"only the dead members may have it")])
            await reader.close()

    simulate(scenario)


@pytest.mark.slow
def test_no_view_advises_removing_a_member_behind_a_bridge():
    async def scenario(cluster):
        with lasting_faults.behind_bridge(cluster, cluster.followers()[:1]):
            await asyncio.sleep(8)
            messages = []
            for member in cluster.members:
                async with cluster.client(member) as client:
                    messages += [alarm.message for alarm in (await client.status()).alarms]
        assert messages
        assert not [message for message in messages if "remove" in message]

    simulate(scenario)


@pytest.mark.slow
def test_download_leaves_a_member_that_reaches_the_leader_but_no_replica():
    async def scenario(cluster):
        near, far = cluster.followers()
        content = cluster.random.randbytes(LARGE_BYTES)
        async with cluster.client(far) as writer, cluster.client(near, cluster.leader()) as reader:
            await writer.files.mkdir("/d")
            await writer.files.set("/d", copies=1)
            await writer.files.put("/d/a", content)
            assert durable_replicas(cluster, content) == [far]
            await reader.files.cat("/d/a")  # This leaves an idle connection between the two.
            with cluster.network.delayed([near], [far]), cluster.network.delayed([far], [near]):
                await asyncio.sleep(10)
                assert await reader.files.cat("/d/a") == content

    simulate(scenario)


@pytest.mark.slow
def test_known_contents_can_be_uploaded_while_two_of_their_replicas_hang():
    """The chunk stays in its placement group, so the upload cannot choose a healthy one."""

    async def scenario(cluster):
        content = cluster.random.randbytes(LARGE_BYTES)
        async with cluster.client(timeout_s=25) as client:
            await client.files.put("/first", content)
            await asyncio.sleep(2)
            with lasting_faults.hung_disks(cluster, durable_replicas(cluster, content)[:2]):
                await client.files.put("/second", content)
                assert await client.files.cat("/second") == content

    simulate(scenario, members=5)
