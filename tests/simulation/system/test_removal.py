"""The removal of a member beside lost files, a cancellation or a restart."""

import asyncio

import pytest

from raftos.errors import Conflict, Unavailable
from tests.simulation.system.cluster import API_PORT, simulate
from tests.simulation.system.steps import blockers, store, until_clear
from tests.simulation.system.workloads import LARGE_BYTES, durable_replicas

pytestmark = pytest.mark.slow


async def lose_scratch_file(cluster, client):
    """Kill a follower that has the only replica of /scratch/f, and return it."""
    await asyncio.sleep(20)  # The placement settles.
    await client.files.mkdir("/scratch")
    await client.files.set("/scratch", copies=1)
    host = cluster.followers()[0]
    async with cluster.client(host) as near:
        while True:
            await near.files.put("/scratch/f", content := cluster.random.randbytes(LARGE_BYTES))
            if durable_replicas(cluster, content) == [host]:
                break
            await near.files.rm("/scratch/f")
            await near.files.purge("/scratch")
            await asyncio.sleep(2)
    cluster.kill(host)
    await asyncio.sleep(15)
    return host


def test_lost_deleted_scratch_file_blocks_neither_the_removal_nor_the_check():
    async def scenario(cluster):
        async with cluster.client(cluster.leader()) as client:
            dead = await lose_scratch_file(cluster, client)
            await client.files.rm("/scratch/f")
            assert (await client.members.remove(dead.name, timeout_s=30)).changed
            await until_clear(cluster, client)
            assert [each.state for each in (await client.files.fsck()).lost] == ["deleted"]

    simulate(scenario, members=4)


def test_lost_current_file_blocks_the_removal_and_the_hints_lead_out():
    async def scenario(cluster):
        async with cluster.client(cluster.leader()) as client:
            dead = await lose_scratch_file(cluster, client)
            progress = []
            with pytest.raises(TimeoutError):
                await client.members.remove(dead.name, timeout_s=15, on_progress=progress.append)
            assert f"node remove {dead.name} --force" in progress[-1]
            with pytest.raises(Unavailable, match="--force"):
                await client.files.drop_lost()
            await client.members.remove(dead.name, force=True)
            await asyncio.sleep(5)
            assert await blockers(client)
            assert len(await client.files.drop_lost()) == 1
            await asyncio.sleep(5)
            status = await client.status()
            assert status.blockers == []
            assert status.alarms == []
            assert (await client.files.fsck()).chunks == 0

    simulate(scenario, members=4)


@pytest.mark.parametrize("moment", ["during a request", "between requests", "never"])
def test_running_removal_ends_when_cancelled_but_not_at_a_restart(moment, monkeypatch):
    monkeypatch.setattr("raftos.client.members.MOVING_S", 15)

    async def scenario(cluster):
        leaving = cluster.followers()[0]
        leaving.may_be_rejected = True
        async with cluster.client(cluster.leader()) as client:
            for number in range(8):
                await store(cluster, client, f"/{number}")
            with cluster.network.delayed(cluster.members, cluster.members, port=API_PORT):
                removal = asyncio.create_task(client.members.remove(leaving.name, timeout_s=90))
                await asyncio.sleep(13 if moment == "between requests" else 1)
                if moment == "never":
                    cluster.kill(leaving)
                    cluster.boot(leaving)
                    await asyncio.sleep(5)
                else:
                    assert (await client.members.cancel_removal(leaving.name)).changed
            if moment == "never":
                assert (await removal).changed
                return
            with pytest.raises(Conflict, match="cancelled"):
                await removal
            assert [node.leaving for node in (await client.status()).nodes] == [None] * 4

    simulate(scenario, members=4)
