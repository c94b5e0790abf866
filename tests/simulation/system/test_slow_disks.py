"""Slow disks cause no election and end no lease, and a leader that alone is slow is replaced."""

import asyncio

import pytest

from raftos.rpc.agents import SYNC, Attempt, Ended, Heartbeat, Stop
from tests.simulation.system.cluster import simulate
from tests.simulation.system.steps import second_attempt, start_task
from tests.simulation.system.workloads import FOREVER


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


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2, 3])
@pytest.mark.parametrize("power_cut", [False, True])
def test_leader_crash_on_slow_disks_restarts_no_task(seed, power_cut):
    async def scenario(cluster):
        async with cluster.client() as client:
            await client.tasks.submit(FOREVER, count=3)
        await cluster.until("the attempts", lambda: len(cluster.commands()) == 3)
        slow_down(cluster.members, 0.6)
        async with cluster.client() as client:
            await client.kv.put("a", "1")
        await asyncio.sleep(2 + cluster.random.random())
        old = cluster.leader()
        with cluster.isolated(*([old] if power_cut else [])):
            cluster.kill(old, power_cut=power_cut)
            await asyncio.sleep(6)
        assert set(cluster.commands()) == set(cluster.started)
        assert len(cluster.started) == 3

    simulate(scenario, seed, agents=3)


def test_new_leader_does_not_thaw_an_attempt_that_its_predecessor_has_replaced():
    async def scenario(cluster):
        host = await start_task(cluster, on_disconnect="pause")
        with cluster.isolated(host):
            await second_attempt(cluster)
            slow_down(cluster.members, 2.0)
            cluster.kill(cluster.leader())
            await cluster.until("a new leader", cluster.leader)
        await cluster.until("the first attempt's end", lambda: cluster.started[0] not in cluster.commands())

    simulate(scenario, agents=2)


def test_leader_without_a_quorum_proposes_no_loss():
    """Its successor may have extended the lease, and a later leader could still commit the entry."""

    async def scenario(cluster):
        host = await start_task(cluster)
        leader = cluster.leader()
        log = leader.driver._journal
        cluster.kill(host, power_cut=True)
        await asyncio.sleep(3.5)
        index = log.last_index
        with cluster.isolated(leader):
            await asyncio.sleep(2.5)
            assert cluster.leader() is leader, "it has not noticed yet"
            assert log.last_index == index

    simulate(scenario, agents=1, election_timeout_ms=4000)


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
