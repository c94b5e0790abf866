"""A changed value never enters a verified snapshot, and no member is blamed on the word of a copy."""

import asyncio
import time
from contextlib import suppress

import pytest

from raftos.consensus import replay
from raftos.errors import Busy, Conflict, NotFound, NotReady
from raftos.rpc.cluster import REPAIR, RequestRepair
from tests.simulation.system.cluster import simulate

SMALL_LOG = {"snapshot_log_bytes": 1 << 20}


def change_value(host, value=b"9000"):
    machine = host.driver._machine
    machine.save()
    assert machine._db.execute("UPDATE kv SET value = ? WHERE key = 'limit'", (value,)).rowcount == 1


def newest(host):
    return host.driver._snapshots.newest


def is_stopped(host):
    return "cannot be trusted" in (host.driver.status().trouble or "")


async def write(cluster, megabytes=0):
    async with cluster.client() as client:
        if not megabytes:
            await client.kv.put("limit", "1000")
        for _ in range(4 * megabytes):
            await client.kv.put("filler", bytes(270_000))
            await asyncio.sleep(0.1)
    await asyncio.sleep(2)


def forbid_replay(cluster):
    async def fail(*_, **__):
        raise NotReady("no replay")

    cluster.patch.setattr(replay, "replayed_digest", fail)


@pytest.mark.slow
def test_members_verify_their_snapshots_in_one_round_without_a_replay():
    async def scenario(cluster):
        forbid_replay(cluster)
        async with cluster.client() as client:
            until_s, first = time.monotonic() + 5, {}
            while not all(map(newest, cluster.members)) and time.monotonic() < until_s:
                await client.kv.put("filler", bytes(50_000))
                # One member can make its second snapshot while another still writes its first.
                first = {host: first.get(host) or newest(host) for host in cluster.members}
        [(_, is_verified)] = {(each.name, each.header.is_verified) for each in first.values()}
        assert is_verified

    simulate(scenario, **SMALL_LOG)


@pytest.mark.parametrize(("members", "down"), [(3, 0), (3, 1), (1, 0)])
def test_changed_value_replaces_no_log(members, down):
    async def scenario(cluster):
        await write(cluster)
        await write(cluster, 1)
        damaged, others = cluster.leader(), cluster.followers()
        for _ in range(down):
            cluster.kill(others.pop())
        change_value(damaged)
        before = newest(damaged)
        with suppress(NotReady):
            await write(cluster, 1)
        await cluster.until("the damaged member stops", lambda: is_stopped(damaged))
        assert newest(damaged) == before
        for host in others:
            await cluster.until("the others compact", lambda host=host: newest(host).name > before.name)
            assert newest(host).header.is_verified
            assert not is_stopped(host)

    simulate(scenario, members=members, **SMALL_LOG)


def test_disputed_copy_without_a_replay_is_no_snapshot():
    async def scenario(cluster):
        await write(cluster)
        cluster.kill(cluster.followers()[0])
        change_value(cluster.leader())
        forbid_replay(cluster)
        await write(cluster, 1)
        assert not any(newest(host) or is_stopped(host) for host in cluster.members if host.driver)

    simulate(scenario, **SMALL_LOG)


def test_suspects_check_themselves():
    async def scenario(cluster):
        await write(cluster)
        leader, suspects = cluster.leader(), cluster.followers()
        for host in suspects:
            change_value(host, host.name.encode())
        leader.process.call_soon(leader.driver.snapshot_manager.create)
        await cluster.until("both stop", lambda: all(map(is_stopped, suspects)))
        assert not is_stopped(leader)
        async with cluster.client(leader) as client:
            with pytest.raises(Conflict, match="healthy majority"):
                await client._core.ask(REPAIR, RequestRepair(suspects[0].name, rejoins=True))
            await client._core.ask(REPAIR, RequestRepair(suspects[0].name, rejoins=False))
            with pytest.raises(Busy):
                await client._core.ask(REPAIR, RequestRepair(suspects[1].name, rejoins=False))
            with pytest.raises(Conflict, match="may be a copy"):
                await client._core.ask(REPAIR, RequestRepair(leader.name, rejoins=True))
            with pytest.raises(NotFound):
                await client._core.ask(REPAIR, RequestRepair("removed", rejoins=True))
            cluster.kill(suspects[1])
            with pytest.raises(Conflict, match="healthy majority"):
                await client._core.ask(REPAIR, RequestRepair(suspects[0].name, rejoins=False))

    simulate(scenario)


def test_copy_of_an_unverified_snapshot_outvotes_no_member(monkeypatch):
    monkeypatch.setattr("raftos.consensus.startup.SEGMENT_BYTES", 1 << 18)

    async def scenario(cluster):
        await write(cluster)
        source, (intact, copy) = cluster.leader(), cluster.followers()
        cluster.kill(copy)
        change_value(source)
        with pytest.MonkeyPatch.context() as patch:  # Older versions verify nothing.
            for driver in (source.driver, intact.driver):

                def unverified(path, done, driver=driver):
                    driver.work(lambda: driver._machine.copy_to(path), done)

                patch.setattr(driver.snapshot_manager, "_copier", unverified)
            await write(cluster, 3)
        cluster.boot(copy)
        await cluster.until("it is a copy", lambda: copy.driver and newest(copy))
        await write(cluster, 2)
        await asyncio.sleep(10)
        assert not any(map(is_stopped, cluster.members))
        assert all(newest(host).header.is_disputed for host in cluster.members)
        async with cluster.client(intact) as client:
            assert (await client.kv.get("limit")).value == b"1000"
            assert [(each.alarm, each.node) for each in (await client.status()).alarms] == [("CORRUPT", None)]
        cluster.kill(intact)
        await asyncio.sleep(20)
        await write(cluster, 2)
        assert newest(source).header.is_disputed
        async with cluster.client(source) as client:
            with pytest.raises(Conflict, match="healthy majority"):
                await client._core.ask(REPAIR, RequestRepair(intact.name, rejoins=True))

    simulate(scenario, **SMALL_LOG)
