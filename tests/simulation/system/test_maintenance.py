"""When the shipped daemons let another member stop, report ready, and finish a removal."""

import asyncio
import shutil
from contextlib import contextmanager

import pytest

from raftos.chunks.disk import Disk
from raftos.client.http.pool import Request
from raftos.errors import Busy, Conflict, NotReady, Unavailable
from raftos.files import repair
from raftos.files.store import Store
from raftos.member.health import startup
from raftos.member.health.monitor import ClusterMonitor
from raftos.rpc.cluster import REPAIR, RequestRepair
from tests.simulation.system.cluster import API_PORT, PEER_PORT, simulate
from tests.simulation.system.operator.storage import COLD, directories
from tests.simulation.system.steps import blockers, store, until_clear
from tests.simulation.system.workloads import LARGE_BYTES, durable_replicas

slow = pytest.mark.slow


async def is_ready(cluster, host):
    async with cluster.client(host) as client:
        pool = client._core.open_pool()
        try:
            await pool.send(pool.rotate(), Request("GET", "/readyz"), 1)
        except NotReady:
            return False
        return True


@pytest.mark.parametrize("absence", ["restart", pytest.param("new disk", marks=slow)])
def test_member_that_missed_an_upload_blocks_the_next_stop(absence):
    async def scenario(cluster):
        leader, late = cluster.leader(), cluster.followers()[0]
        async with cluster.client(leader) as client:
            await store(cluster, client, "/old")
            cluster.kill(late)
            if absence == "new disk":
                shutil.rmtree(late.disk.path / "data" / "files")
            await client.files.put("/new", content := cluster.random.randbytes(LARGE_BYTES))
            with cluster.network.delayed(cluster.members, [late], port=API_PORT):
                cluster.boot(late)
                for _ in range(8):
                    assert await blockers(client)
                    await asyncio.sleep(0.25)
                await asyncio.sleep(3)
                assert await blockers(client) == {("replicas", late.name)}
                assert not await is_ready(cluster, late)
            await until_clear(cluster, client)
            assert late in durable_replicas(cluster, content)
            await cluster.until("it is ready", lambda: is_ready(cluster, late))

    simulate(scenario)


@slow
def test_new_disk_is_not_ready_while_its_state_lacks_the_uploads():
    async def scenario(cluster):
        leader, late = cluster.leader(), cluster.followers()[0]
        async with cluster.client(leader) as client:
            cluster.kill(late)
            shutil.rmtree(late.disk.path / "data" / "files")
            for number in range(24):  # Few entries, which take several round trips.
                await client.kv.put(str(number), bytes(500_000))
            await client.files.put("/new", cluster.random.randbytes(LARGE_BYTES))
            with cluster.network.delayed(cluster.members, [late], port=API_PORT):
                with cluster.network.delayed(cluster.members, [late], 0.1, port=PEER_PORT):
                    cluster.boot(late)
                    async with cluster.client(late) as own:
                        for _ in range(50):
                            assert await blockers(own)
                            await asyncio.sleep(0.05)
                await asyncio.sleep(2)
                assert not await is_ready(cluster, late)
            await cluster.until("it is ready", lambda: is_ready(cluster, late))

    simulate(scenario)


@slow
@pytest.mark.parametrize("is_shared_outage", [False, True])
def test_cold_disk_without_its_directory_waits_unless_all_lack_theirs(is_shared_outage):
    def add_cold_disks(cluster):
        for host in cluster.members:
            host.has_cold_disk = True
            (host.disk.path / COLD).mkdir()

    async def scenario(cluster):
        replaced = cluster.followers()[0]
        cluster.kill(replaced)
        for host in cluster.members if is_shared_outage else [replaced]:
            [directory] = directories(host, COLD)
            shutil.rmtree(directory)
        replaced.disk.crash(loses_unsynced=False)
        async with cluster.client(cluster.leader()) as client:
            await client.files.put("/new", cluster.random.randbytes(LARGE_BYTES))
        with cluster.network.delayed(cluster.members, [replaced], port=API_PORT):
            cluster.boot(replaced)
            await asyncio.sleep(15)
            assert await is_ready(cluster, replaced) == is_shared_outage
        await cluster.until("it is ready", lambda: is_ready(cluster, replaced))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(startup, "MAX_WAIT_S", -1)
        simulate(scenario, prepare=add_cold_disks)


def test_new_disk_waits_for_another_member_that_is_refilling():
    async def scenario(cluster):
        new, late = cluster.followers()
        async with cluster.client(cluster.leader()) as client:
            cluster.kill(late)
            await client.files.put("/new", content := cluster.random.randbytes(LARGE_BYTES))
            cluster.kill(new)
            shutil.rmtree(new.disk.path / "data" / "files")
            with cluster.network.delayed([cluster.leader(), new], [late], port=API_PORT):
                cluster.boot(late)
                cluster.boot(new)
                await cluster.until("it is filled", lambda: new in durable_replicas(cluster, content))
                await asyncio.sleep(3)
                assert not await is_ready(cluster, new)
            await cluster.until("it is ready", lambda: is_ready(cluster, new))

    simulate(scenario)


@slow
def test_interrupted_removals_that_leave_new_files_one_replica_block_the_next_stop():
    async def scenario(cluster):
        async with cluster.client(cluster.leader()) as client:
            await store(cluster, client, "/old")
            for host in (leaving := cluster.followers()):
                with pytest.raises(TimeoutError):
                    await client.members.remove(host.name, timeout_s=0.2)
            await asyncio.sleep(3)
            await client.files.put("/new", content := cluster.random.randbytes(LARGE_BYTES))
            assert len(durable_replicas(cluster, content)) == 1
            assert await blockers(client) == {("member", host.name) for host in leaving}
            await client.members.cancel_removal(leaving[0].name)
            await until_clear(cluster, client)
            assert len(durable_replicas(cluster, content)) == 2

    simulate(scenario)


@slow
def test_lost_chunk_fails_the_check_but_keeps_no_member_unready():
    async def scenario(cluster):
        late = cluster.followers()[0]
        async with cluster.client(cluster.leader()) as client:
            await store(cluster, client, "/a")
            cluster.kill(late)
            for host in cluster.members:
                for chunk in (host.disk.path / "data/files/chunks").glob("*/*"):
                    chunk.unlink()
            cluster.boot(late)
            await cluster.until("it is ready", lambda: is_ready(cluster, late), limit_s=10)
            assert ("replicas", late.name) in await blockers(client)

    simulate(scenario)


@slow
@pytest.mark.parametrize("emptied", [2, 3])
def test_new_disks_wait_unless_no_member_has_a_chunk(emptied):
    """A restore sends the contents only to ready members, whose search would grow with the backup."""

    async def scenario(cluster):
        async with cluster.client(cluster.leader()) as client:
            await store(cluster, client, "/a")
        for host in cluster.members:
            cluster.kill(host)
        with cluster.network.delayed(cluster.members, cluster.members, 30, port=API_PORT):
            for host in cluster.members[:emptied]:
                shutil.rmtree(host.disk.path / "data" / "files")
                cluster.boot(host)
            await asyncio.sleep(8)
            for host in cluster.members[:emptied]:
                assert await is_ready(cluster, host) == (emptied == 3)

    simulate(scenario)


@slow
@pytest.mark.parametrize("free_bytes", [0, 1_000])
@pytest.mark.parametrize("size_bytes", [20_000, LARGE_BYTES])
def test_full_disk_fails_the_check_but_keeps_no_member_unready(size_bytes, free_bytes):
    async def scenario(cluster):
        late = cluster.followers()[0]
        async with cluster.client(cluster.leader()) as client:
            await store(cluster, client, "/old")
            cluster.kill(late)
            await client.files.put("/new", cluster.random.randbytes(size_bytes))
            await asyncio.sleep(3)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(Disk, "free_bytes", lambda _: free_bytes)
                cluster.boot(late)
                await asyncio.sleep(3)
                await cluster.until("it is ready", lambda: is_ready(cluster, late), limit_s=10)
                assert ("replicas", late.name) in await blockers(client)
            await until_clear(cluster, client)
            assert (await client.files.fsck(deep=True)).clean

    simulate(scenario)


@slow
def test_member_that_returns_from_a_partition_blocks_until_it_has_the_uploads():
    async def scenario(cluster):
        leader, late = cluster.leader(), cluster.followers()[0]
        async with cluster.client(leader) as client:
            with cluster.isolated(late, port=API_PORT):
                with cluster.isolated(late, port=PEER_PORT):
                    await asyncio.sleep(7)
                    await client.files.put("/new", cluster.random.randbytes(LARGE_BYTES))
                await asyncio.sleep(3)
                assert await blockers(client) == {("replicas", late.name)}
            await until_clear(cluster, client)

    simulate(scenario)


@slow
def test_routine_recheck_changes_nothing_until_it_finds_a_loss(monkeypatch):
    monkeypatch.setattr(repair, "RECHECK_S", 20)
    has, checks = Store.has, []

    async def has_slowly(chunks, names):
        checks.append(names)
        await asyncio.sleep(15)
        return await has(chunks, names)

    async def scenario(cluster):
        async with cluster.client(cluster.leader()) as client:
            await store(cluster, client, "/a")
            await asyncio.sleep(1)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(Store, "has", has_slowly)
                for _ in range(35):
                    status = await client.status()
                    assert status.blockers == []
                    assert status.alarms == []
                    await asyncio.sleep(1)
                assert checks
            loser = cluster.followers()[0]
            for chunk in (loser.disk.path / "data/files/chunks").glob("*/*"):
                chunk.unlink()
            with cluster.network.delayed(cluster.members, [loser], 3, port=API_PORT):
                assert await cluster.until("a blocker", lambda: blockers(client)) == {
                    ("replicas", loser.name)
                }

    simulate(scenario)


@slow
def test_starting_member_waits_a_limited_time_for_its_links_and_then_stays_ready(monkeypatch):
    monkeypatch.setattr(startup, "MAX_WAIT_S", 10)

    async def scenario(cluster):
        one, other = cluster.followers()
        async with cluster.client(cluster.leader()) as client:
            cluster.kill(one)
            with cluster.network.delayed([one], [other]), cluster.network.delayed([other], [one]):
                cluster.boot(one)
                await asyncio.sleep(8)
                assert await blockers(client) == {("link", one.name), ("link", other.name)}
                assert not await is_ready(cluster, one)
                assert await is_ready(cluster, other)
                await cluster.until("the wait ends", lambda: is_ready(cluster, one), limit_s=8, poll_s=0.5)
            await until_clear(cluster, client)
            cluster.kill(other)
            cluster.kill(one)
            cluster.boot(one)
            await cluster.until("it is ready beside a dead voter", lambda: is_ready(cluster, one), limit_s=8)

    simulate(scenario)


@slow
def test_removal_shows_its_progress_and_can_be_cancelled_and_repeated():
    async def scenario(cluster):
        leaving, progress = cluster.followers()[0], []
        leaving.may_be_rejected = True
        async with cluster.client(cluster.leader()) as client:
            contents = [await store(cluster, client, f"/{number}") for number in range(8)]
            with cluster.network.delayed(cluster.members, cluster.members, port=API_PORT):
                with pytest.raises(TimeoutError):
                    await client.members.remove(leaving.name, timeout_s=8, on_progress=progress.append)
                assert "left to check or fetch" in progress[-1]
                assert [node.name for node in (await client.status()).nodes if node.leaving] == [leaving.name]
                assert (await client.members.cancel_removal(leaving.name)).changed
            await asyncio.sleep(12)  # The abandoned request must not remove it.
            assert not (await client.members.cancel_removal(leaving.name)).changed
            assert [node.leaving for node in (await client.status()).nodes] == [None] * 4
            assert (await client.members.remove(leaving.name)).changed
            for content in contents:
                assert len(set(durable_replicas(cluster, content)) - {leaving}) == 3
            with pytest.raises(Conflict):
                await client.members.cancel_removal(leaving.name)
            await until_clear(cluster, client)

    simulate(scenario, members=4)


@slow
def test_inherited_disk_hands_over_what_others_hold_and_retains_unknown_chunks():
    async def scenario(cluster):
        async with cluster.client(cluster.leader()) as client:
            await asyncio.sleep(20)  # The placement settles.
            contents = [await store(cluster, client, f"/{number}") for number in range(8)]
            heir, content = next(
                (host, each)
                for host in cluster.followers()
                for each in contents
                if host not in durable_replicas(cluster, each)
            )
            cluster.kill(heir)
            own = heir.disk.path / "data/files"
            source = durable_replicas(cluster, content)[0].disk.path / "data/files"
            shutil.copytree(source / "chunks", own / "chunks", dirs_exist_ok=True)
            (unknown := own / "chunks/00" / ("00" * 32)).parent.mkdir(exist_ok=True)
            unknown.write_bytes(b"newer than the state")
            (own / "owner.json").unlink()
            heir.disk.crash(loses_unsynced=False)
            own = heir.disk.path / "data/files"
            before = len(list(own.glob("chunks/*/*")))
            cluster.boot(heir)
            await cluster.until("a handover", lambda: len(list(own.glob("chunks/*/*"))) < before)
            await asyncio.sleep(5)
            assert (own / "chunks/00" / unknown.name).exists()
            assert all(len(durable_replicas(cluster, each)) == 3 for each in contents)

    simulate(scenario, members=4)


def test_removal_of_a_dead_voter_of_three_waits_for_its_replacement():
    async def scenario(cluster):
        async with cluster.client(cluster.leader()) as client:
            cluster.kill(dead := cluster.followers()[0])
            await asyncio.sleep(1)
            await client.members.remove(dead.name, force=True)
            await asyncio.sleep(1)
            assert await blockers(client) == {("member", None)}

    simulate(scenario)


@slow
def test_automatic_repair_waits_for_a_member_that_is_refilling():
    async def scenario(cluster):
        late, damaged = cluster.followers()
        request = RequestRepair(damaged.node_id, rejoins=False)
        async with cluster.client(cluster.leader()) as client:
            cluster.kill(late)
            await client.files.put("/new", cluster.random.randbytes(LARGE_BYTES))
            with cluster.network.delayed(cluster.members, [late], port=API_PORT):
                cluster.boot(late)
                await asyncio.sleep(4)
                with pytest.raises(Busy, match=late.name):
                    await client._core.ask(REPAIR, request)
            await until_clear(cluster, client)
            assert (await client._core.ask(REPAIR, request)).role == "voter"

    simulate(scenario)


@contextmanager
def without_report(host):
    """Lose a member's reports, while its links stay up."""
    readings = ClusterMonitor.readings

    async def others(monitor, *timeout):
        found = await readings(monitor, *timeout)
        if monitor._config.member_id != host.node_id:
            found.pop(host.node_id, None)
        return found

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClusterMonitor, "readings", others)
        yield


@slow
def test_missing_report_permits_no_repair():
    async def scenario(cluster):
        late, damaged, *_ = cluster.followers()
        async with cluster.client(cluster.leader()) as client:
            await client.files.mkdir("/d")
            await client.files.set("/d", copies=5)
            cluster.kill(late)
            await client.files.put("/d/new", cluster.random.randbytes(LARGE_BYTES))
            with cluster.network.delayed(cluster.members, [late], port=API_PORT):
                cluster.boot(late)
                await asyncio.sleep(4)
                for host in cluster.followers():
                    with without_report(host), pytest.raises(Busy):
                        await client._core.ask(REPAIR, RequestRepair(damaged.node_id, rejoins=False))

    simulate(scenario, members=5)


@slow
def test_missing_report_permits_no_removal_of_the_last_spare_voter():
    async def scenario(cluster):
        dead, leaving, _ = cluster.followers()
        cluster.kill(dead)
        async with cluster.client(cluster.leader()) as client:
            for host in cluster.followers():
                with without_report(host), pytest.raises(Conflict, match="no other member could fail"):
                    await client.members.remove(leaving.name)

    simulate(scenario, members=4)


@slow
@pytest.mark.parametrize("silent_s", [0, 20], ids=["unresponsive", "marked down"])
def test_missing_report_drops_no_file(silent_s):
    async def scenario(cluster):
        async with cluster.client(timeout_s=30) as client:
            await client.files.mkdir("/d")
            await client.files.set("/d", copies=1)
            content = cluster.random.randbytes(LARGE_BYTES)
            await client.files.put("/d/single", content)
            await cluster.until(
                "one replica is left", lambda: len(durable_replicas(cluster, content)) == 1, 90, 1
            )
            [holder] = durable_replicas(cluster, content)
            cluster.kill(holder)
            await asyncio.sleep(silent_s)
            with pytest.raises(Unavailable):
                await client.files.drop_lost()
            cluster.boot(holder)
            await until_clear(cluster, client)
            assert await client.files.cat("/d/single") == content

    simulate(scenario)


@slow
@pytest.mark.parametrize("is_new", [False, True])
def test_empty_store_waits_for_a_dead_member_only_if_it_is_new(is_new):
    async def scenario(cluster):
        empty, dead = cluster.followers()
        dead.may_be_rejected = True
        async with cluster.client(cluster.leader()) as client:
            cluster.kill(empty)
            await client.files.put("/new", content := cluster.random.randbytes(LARGE_BYTES))
            cluster.kill(dead)
            if is_new:
                shutil.rmtree(empty.disk.path / "data" / "files")
            cluster.boot(empty)
            await asyncio.sleep(8)
            assert empty in durable_replicas(cluster, content)
            assert await is_ready(cluster, empty) != is_new
            await client.members.remove(dead.name)
            await cluster.until("it is ready", lambda: is_ready(cluster, empty))

    simulate(scenario)


@slow
def test_new_disk_is_ready_beside_a_chunk_that_no_member_has():
    async def scenario(cluster):
        new = cluster.followers()[0]
        async with cluster.client(cluster.leader()) as client:
            await store(cluster, client, "/a")
        cluster.kill(new)
        for host in cluster.members:
            for chunk in (host.disk.path / "data/files/chunks").glob("*/*"):
                chunk.unlink()
        shutil.rmtree(new.disk.path / "data" / "files")
        cluster.boot(new)
        await cluster.until("it is ready", lambda: is_ready(cluster, new), limit_s=10)

    simulate(scenario)


@pytest.mark.parametrize("has_chunks", [True, False])
def test_search_beside_an_offline_cold_disk_proves_no_loss(monkeypatch, has_chunks):
    async def scenario(cluster):
        new, holder = cluster.followers()
        async with cluster.client(cluster.leader()) as client:
            await client.files.put("/a", content := cluster.random.randbytes(LARGE_BYTES))
        await asyncio.sleep(3)
        cluster.kill(new)
        hidden = {chunk: chunk.read_bytes() for chunk in holder.disk.path.glob("data/files/chunks/*/*")}
        for host in cluster.members:
            for chunk in host.disk.path.glob("data/files/chunks/*/*"):
                chunk.unlink()
        shutil.rmtree(new.disk.path / "data" / "files")
        with monkeypatch.context() as patch:
            patch.setattr(Store, "is_cold_offline", True)
            cluster.boot(new)
            await asyncio.sleep(10)
            assert not await is_ready(cluster, new)
            if has_chunks:
                for chunk, stored in hidden.items():
                    chunk.write_bytes(stored)
        await cluster.until("it is ready", lambda: is_ready(cluster, new), limit_s=90)
        assert (new in durable_replicas(cluster, content)) == has_chunks

    simulate(scenario)
