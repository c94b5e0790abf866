"""Slow disks cause no election and end no lease, and a leader that alone is slow is replaced."""

import asyncio

import pytest

from raftos.rpc.agents import SYNC, Attempt, Ended, Heartbeat, Stop
from tests.simulation.system.cluster import simulate
from tests.simulation.system.steps import start_task


def slow_down(hosts, sync_s):
    for host in hosts:
        host.sync_s = sync_s


def term(cluster):
    return max(host.driver.status().term for host in cluster.members if host.driver)


async def slow_disk_alarms(client):
    return [alarm.node for alarm in (await client.status()).alarms if alarm.alarm == "SLOW_DISK"]


@pytest.mark.parametrize("sync_s", [0.7, 2.0])
def test_equally_slow_disks_keep_the_leader_and_the_tasks(sync_s):
    async def scenario(cluster):
        await start_task(cluster)
        first_term = term(cluster)
        slow_down(cluster.members, sync_s)
        async with cluster.client(timeout_s=30, attempt_timeout_s=10) as client:
            began_s = cluster.runtime.now_s
            await client.kv.put("a", "1")
            assert cluster.runtime.now_s - began_s == pytest.approx(sync_s, rel=0.1)
            await client.tasks.submit(("work", "0.5", "0"), count=2)
            await cluster.until("the short tasks", lambda: len(cluster.succeeded) == 2)
            await asyncio.sleep(3 * sync_s)
            assert await slow_disk_alarms(client) == ["n1", "n2", "n3"]
        assert len(cluster.agents[0].supervisor._events) == 1, "the ends are confirmed"
        assert list(cluster.commands()) == cluster.started[:1]
        assert term(cluster) == first_term
        assert len(cluster.started) == 3

    simulate(scenario, agents=1)


@pytest.mark.slow
@pytest.mark.parametrize("sync_s", [0.3, 20.0])
def test_slow_or_hung_leader_is_replaced_once(sync_s):
    async def scenario(cluster):
        await start_task(cluster)
        old, first_term = cluster.leader(), term(cluster)
        old.sync_s = sync_s
        async with cluster.client(*cluster.followers()) as client:
            for _ in range(12):
                await client.kv.put("a", "1")
                await asyncio.sleep(0.4)
            assert await slow_disk_alarms(client) == [old.name]
        assert cluster.leader() not in {old, None}
        assert term(cluster) == first_term + 1
        assert list(cluster.commands()) == cluster.started[:1]

    simulate(scenario, agents=1)


def heartbeat_of(host, **fields):
    return Heartbeat(agent=host.name, holder=f"{host.address}-{host.boots}", **fields)


def test_end_is_proposed_once_and_confirmed_only_after_its_commit():
    async def scenario(cluster):
        host, leader = await start_task(cluster), cluster.leader().driver
        task, index = cluster.started[0].task, leader.status().last_index
        cluster.kill(host)
        slow_down(cluster.members, 2.0)
        heartbeat, renewals = heartbeat_of(host, ends=(Ended(task, 1, 0),)), 0
        async with cluster.client() as client:
            while not (response := await client._core.ask(SYNC, heartbeat)).noted:
                assert response.lease_ms == 4_000
                assert leader.status().last_index == index + 1
                renewals += 1
        assert renewals > 1
        assert leader.status().applied_index > index

    simulate(scenario, agents=1)


def test_attempt_gets_no_lease_while_its_loss_is_being_committed():
    async def scenario(cluster):
        host, leader = await start_task(cluster), cluster.leader().driver
        task, log = cluster.started[0].task, leader._journal
        cluster.kill(host)
        slow_down(cluster.members, 2.0)
        await cluster.until("the verdict", lambda: b"tasks.lose" in log.entry(log.last_index)[0])
        index = log.last_index
        async with cluster.client() as client:
            response = await client._core.ask(SYNC, heartbeat_of(host, held=(Attempt(task, 1),)))
        assert response.stop == (Stop(task, 1),)
        assert leader.status().applied_index < index

    simulate(scenario, agents=1)
