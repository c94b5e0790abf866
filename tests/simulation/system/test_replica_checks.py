"""What the check says about replicas that are queued, behind a slow link, or removed from a disk."""

import asyncio
import shutil

import pytest

from raftos.files import repair
from raftos.files.store import Store
from tests.simulation.system.cluster import API_PORT, simulate
from tests.simulation.system.operator.checks import readyz
from tests.simulation.system.operator.storage import COLD, directories, has_replica
from tests.simulation.system.steps import blockers, store, until_clear
from tests.simulation.system.workloads import LARGE_BYTES, durable_replicas

slow = pytest.mark.slow
SETTLE_S = 19
"""A new cluster still changes its placement, which marks the queued groups as unchecked."""


async def upload(cluster, path, size_bytes=LARGE_BYTES):
    """Upload a file with a new client, which picks another placement group, and return its content."""
    content = cluster.random.randbytes(size_bytes)
    async with cluster.client(cluster.leader()) as client:
        await client.files.put(path, content)
    return content


def remove(host, pattern):
    for directory in list((host.disk.path / "data").glob(pattern)):
        shutil.rmtree(directory)


def test_queued_replicas_block_the_next_stop():
    async def scenario(cluster):
        late = cluster.followers()[0]
        async with cluster.client(cluster.leader()) as client:
            await asyncio.sleep(SETTLE_S)
            with cluster.network.throttled(late, 120_000, API_PORT):
                contents = await asyncio.gather(*(upload(cluster, f"/{number}") for number in range(8)))
                await asyncio.sleep(repair.OVERDUE_S + 0.5)
                assert await blockers(client) == {("replicas", late.name)}
                await until_clear(cluster, client)
                assert all(late in durable_replicas(cluster, each) for each in contents)

    simulate(scenario)


@slow
def test_check_passes_under_steady_uploads_and_a_long_recheck(monkeypatch):
    monkeypatch.setattr(repair, "RECHECK_S", 25)
    has = Store.has

    async def has_slowly(chunks, names):
        await asyncio.sleep(0.7)
        return await has(chunks, names)

    async def scenario(cluster):
        async with cluster.client(cluster.leader()) as client:
            for number in range(50):
                await upload(cluster, f"/old/{number}", 100)
            await asyncio.sleep(SETTLE_S)
            monkeypatch.setattr(Store, "has", has_slowly)
            for number in range(22):
                await upload(cluster, f"/new/{number}", 100)
                await asyncio.sleep(1)
                assert not await blockers(client)

    simulate(scenario)


@pytest.mark.parametrize(
    "pattern",
    ["files/chunks", *(pytest.param(each, marks=slow) for each in ("files/chunks/*", "files/*/", "files"))],
)
def test_removed_directories_block_the_next_stop_and_the_member_stays_ready(pattern):
    async def scenario(cluster):
        emptied = cluster.followers()[0]
        async with cluster.client(cluster.leader()) as client:
            content = await store(cluster, client, "/a")
            await until_clear(cluster, client)
            with cluster.network.delayed(cluster.members, [emptied], port=API_PORT):
                remove(emptied, pattern)
                for _ in range(6):
                    assert not await readyz(cluster, emptied)
                    await asyncio.sleep(0.5)
                assert await blockers(client) == {("replicas", emptied.name)}
                assert (emptied.disk.path / "data/files/unfilled").exists()
            await until_clear(cluster, client)
            assert emptied in durable_replicas(cluster, content)
            await cluster.until("no marker", lambda: not (emptied.disk.path / "data/files/unfilled").exists())

    simulate(scenario)


@slow
def test_removed_small_chunks_are_copied_from_the_open_files():
    async def scenario(cluster):
        async with cluster.client(timeout_s=30) as client:
            await client.files.put("/before", b"before")
            await asyncio.sleep(1)
            for host in cluster.members:
                remove(host, "files/small")
            await client.files.put("/after", b"after")
            await asyncio.sleep(5)
            for host in cluster.members:
                cluster.kill(host)
                cluster.boot(host)
            assert await client.files.cat("/before") == b"before"
            assert await client.files.cat("/after") == b"after"

    simulate(scenario)


@slow
@pytest.mark.parametrize("was_purged", [False, True])
def test_store_that_was_emptied_while_stopped_is_new(was_purged):
    """Only a new disk waits for a member that is down."""

    async def scenario(cluster):
        emptied, dead = cluster.followers()
        async with cluster.client(cluster.leader()) as client:
            content = await store(cluster, client, "/old")
            if was_purged:
                await client.files.rm("/old")
                await client.files.purge("/old")
                await cluster.until("no replica", lambda: not durable_replicas(cluster, content), 90, 1)
            await asyncio.sleep(0.1)
        cluster.kill(emptied)
        remove(emptied, "files/chunks/*")
        await upload(cluster, "/new")
        cluster.kill(dead)
        cluster.boot(emptied)
        await asyncio.sleep(8)
        assert bool(await readyz(cluster, emptied)) != was_purged

    simulate(scenario)


@slow
@pytest.mark.parametrize("receiver", ["refilling member", "replica node", "client's member"])
def test_batch_of_small_files_crosses_a_slow_link(receiver):
    async def scenario(cluster):
        late, other = cluster.followers()
        files = [(f"/{number}", cluster.random.randbytes(40_000)) for number in range(70)]
        async with cluster.client(late if receiver == "client's member" else cluster.leader()) as client:
            await until_clear(cluster, client)
            stopped = late if receiver == "refilling member" else other
            cluster.kill(stopped)
            with cluster.network.throttled(late, 110_000, API_PORT):
                await client.files.put_many(files)
                cluster.boot(stopped)
                await until_clear(cluster, client)
            assert (await client.files.fsck()).clean

    simulate(scenario)


@slow
def test_removed_directories_of_a_cold_disk_are_refilled():
    def add_cold_disks(cluster):
        for host in cluster.members:
            host.has_cold_disk = True
            (host.disk.path / COLD).mkdir()

    async def scenario(cluster):
        emptied = cluster.followers()[0]
        async with cluster.client(cluster.leader()) as client:
            content = await store(cluster, client, "/a")
        [chunk] = emptied.disk.path.glob("data/files/chunks/*/*")
        [cold] = directories(emptied, COLD)
        shutil.copytree(chunk.parent, cold / "chunks" / chunk.parent.name)
        chunk.unlink()
        await asyncio.sleep(20)
        assert not chunk.exists()
        shutil.rmtree(cold / "chunks")
        await cluster.until("it is refilled", lambda: has_replica(emptied, content), limit_s=15)

    simulate(scenario, prepare=add_cold_disks)
