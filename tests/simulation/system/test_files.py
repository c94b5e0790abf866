"""Directed faults for uploads, repair and garbage collection."""

import asyncio

import pytest

from raftos.errors import Conflict, NotReady
from raftos.files.replication import PreCommitRepair
from raftos.files.store import Store
from tests.simulation.system import faults
from tests.simulation.system.cluster import API_PORT, PEER_PORT, simulate
from tests.simulation.system.steps import store
from tests.simulation.system.workloads import LARGE_BYTES, durable_replicas


async def purge(client, path):
    """Purge a deleted file, and wait until the client's member has released its chunks."""
    before = (await client.kv.page()).revision
    await client.files.purge(path)
    async with client.events(["files.purged"], since=before) as events:
        await anext(events)


def test_acknowledged_file_survives_a_blackout():
    async def scenario(cluster):
        content = cluster.random.randbytes(LARGE_BYTES)
        async with cluster.client() as client:
            await client.files.put("/a", content)
            with faults.blackout(cluster):
                assert len(durable_replicas(cluster, content)) >= 2
            assert await client.files.cat("/a") == content

    simulate(scenario)


@pytest.mark.parametrize("size_bytes", [100, LARGE_BYTES])
def test_one_replica_of_two_is_not_acknowledged(size_bytes):
    async def scenario(cluster):
        async with cluster.client(timeout_s=3) as client:
            with cluster.network.delayed(cluster.members, cluster.members, port=API_PORT):
                upload = asyncio.create_task(client.files.put("/a", cluster.random.randbytes(size_bytes)))
                await asyncio.sleep(2.5)
                assert not upload.done()
            await upload

    simulate(scenario, members=2)


def test_lagging_member_keeps_a_chunk_that_was_claimed_again():
    async def scenario(cluster):
        lagging = cluster.followers()[0]
        async with cluster.client(cluster.leader()) as client:
            # The first collection commits a fence, which would make the member catch up.
            first = await store(cluster, client, "/first")
            await client.files.rm("/first")
            await client.files.purge("/first")
            await cluster.until("a collection", lambda: not durable_replicas(cluster, first))
            content = await store(cluster, client, "/a")
            await client.files.rm("/a")
            with cluster.network.delayed(cluster.members, [lagging], 0.4, PEER_PORT):
                await purge(client, "/a")
                await asyncio.sleep(0.25)
                await client.files.put("/b", content)
                for _ in range(200):
                    assert lagging in durable_replicas(cluster, content)
                    await asyncio.sleep(0.01)

    simulate(scenario)


def test_upload_does_not_count_on_a_replica_that_is_being_deleted():
    remove = Store.remove

    async def remove_slowly(chunks, names):
        await asyncio.sleep(1)
        await remove(chunks, names)

    async def scenario(cluster):
        async with cluster.client(cluster.leader()) as client:
            content = await store(cluster, client, "/a")
            await client.files.rm("/a")
            cluster.patch.setattr(Store, "remove", remove_slowly)
            await purge(client, "/a")
            await asyncio.sleep(0.3)
            await client.files.put("/b", content)
            for _ in range(200):
                assert len(durable_replicas(cluster, content)) >= 2
                await asyncio.sleep(0.01)

    simulate(scenario)


def test_commit_restores_the_majority_after_a_replica_node_was_replaced(monkeypatch):
    ensure_replicas, hooks = PreCommitRepair.ensure_replicas, []
    monkeypatch.setattr(PreCommitRepair, "ensure_replicas", lambda *given: hooks[0](*given))  # noqa: PLW0108 - set below

    async def scenario(cluster):
        content, replaced_s = cluster.random.randbytes(LARGE_BYTES), cluster.runtime.now_s + 18
        at_commit = []

        async def commit_late(*arguments):
            if cluster.runtime.now_s < replaced_s:
                raise NotReady("the commit is delayed")
            await ensure_replicas(*arguments)
            at_commit[:] = [host for host in durable_replicas(cluster, content) if host.process]

        hooks.append(commit_late)
        async with cluster.client(cluster.leader(), timeout_s=40) as client:
            upload = asyncio.create_task(client.files.put("/a", content))
            await asyncio.sleep(1)
            [other] = set(durable_replicas(cluster, content)) - {cluster.leader()}
            cluster.kill(other)
            await upload
        assert len(at_commit) >= 2

    simulate(scenario, members=4)


def test_former_holder_keeps_its_replica_until_its_successor_has_one():
    async def scenario(cluster):
        async with cluster.client() as client:
            content = await store(cluster, client, "/a")
            holders = durable_replicas(cluster, content)
            [successor] = [host for host in cluster.members if host not in holders]
            leaving = next(host for host in holders if host is not cluster.leader())
            with cluster.network.delayed([successor], cluster.members, port=API_PORT):
                removal = asyncio.create_task(client.members.remove(leaving.name))
                await asyncio.sleep(6)
                assert durable_replicas(cluster, content) == holders
                removal.cancel()
                await asyncio.gather(removal, return_exceptions=True)
            await cluster.until("the new replica", lambda: successor in durable_replicas(cluster, content))

    simulate(scenario, members=4)


def test_replica_of_a_lost_member_is_replaced():
    async def scenario(cluster):
        async with cluster.client() as client:
            content = await store(cluster, client, "/a")
        cluster.kill(durable_replicas(cluster, content)[0])
        await cluster.until("a fourth replica", lambda: len(durable_replicas(cluster, content)) == 4)

    simulate(scenario, members=4)


@pytest.mark.slow
def test_removal_that_would_end_the_quorum_is_rejected_before_files_move():
    async def scenario(cluster):
        async with cluster.client(cluster.leader()) as client:
            await client.files.put("/file", bytes(range(256)) * 1000)
            dead, healthy = cluster.followers()
            cluster.kill(dead)
            await asyncio.sleep(10)
            with pytest.raises(Conflict, match="lose its quorum"):
                await asyncio.wait_for(client.members.remove(healthy.name), 30)
            removal = asyncio.create_task(client.members.remove(healthy.name))
            await asyncio.sleep(2)
            cluster.boot(dead)
            assert (await asyncio.wait_for(removal, 120)).changed

    simulate(scenario)
