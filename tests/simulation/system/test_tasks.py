"""Directed faults for leases and rollouts. The cluster fails any run in which two attempts overlap."""

import asyncio

import pytest

from raftos.state.command import decode_result, encode_request, new_request_id
from raftos.state.domains.tasks import Lose, task_of
from tests.simulation.system import faults
from tests.simulation.system.cluster import PEER_PORT, SINGLETON, simulate
from tests.simulation.system.replacements import NODE_CPU
from tests.simulation.system.steps import second_attempt, start_task
from tests.simulation.system.workloads import FOREVER


def test_partitioned_node_with_a_slow_clock_kills_its_attempt_in_time():
    async def scenario(cluster):
        with cluster.isolated(await start_task(cluster)):
            await second_attempt(cluster)

    simulate(scenario, agents=2, agent_clock_rate=0.81, down_after_ms=20_000)


@pytest.mark.slow
def test_retried_group_waits_for_its_retried_dependency():
    async def scenario(cluster):
        async with cluster.client() as client:
            first = (await client.tasks.submit(FOREVER)).id
            group = (await client.tasks.submit(FOREVER, count=2, together=2, after=[first])).id
            await client.tasks.cancel(first)
            await client.tasks.wait(group)
            await client.tasks.retry(first)
            assert (await client.tasks.retry(f"{group}.2")).count == 2
            await asyncio.sleep(3)
            assert (await client.tasks.show(group)).states == {"pending": 2}
            await client.tasks.cancel(first)
            await client.tasks.wait(group)
            await client.tasks.retry(group)
            await cluster.until("the group", lambda: len(cluster.commands()) == 2)
            before = len(cluster.started)
            await client.tasks.cancel(f"{group}.1")
            await client.tasks.wait(f"{group}.1")
            await client.tasks.retry(f"{group}.1")
            await cluster.until("its restart", lambda: len(cluster.started) == before + 2)

    simulate(scenario, agents=2)


def test_late_response_does_not_extend_a_lease():
    async def scenario(cluster):
        host = await start_task(cluster)
        with cluster.network.delayed(cluster.members, [host], 0.4):
            await asyncio.sleep(1)
            for _ in range(100):
                assert 0 < cluster.started[0].until_s - host.process.time() <= 4 - 0.4
                await asyncio.sleep(0.05)

    simulate(scenario, agents=1)


@pytest.mark.parametrize("delays_s", [(0.9, 1.55), (1.55,)])
def test_slow_responses_renew_a_lease(delays_s):
    async def scenario(cluster):
        host = await start_task(cluster)
        for delay_s in delays_s:
            with cluster.network.delayed(cluster.members, [host], delay_s):
                await asyncio.sleep(10)
        assert list(cluster.commands()) == cluster.started[:1]

    simulate(scenario, agents=1, trace=False)


def test_task_survives_while_only_one_member_responds():
    async def scenario(cluster):
        host = await start_task(cluster)
        for member in reversed(cluster.members):
            with cluster.network.delayed([each for each in cluster.members if each is not member], [host], 6):
                await asyncio.sleep(5)
            await asyncio.sleep(8)
        assert list(cluster.commands()) == cluster.started[:1]

    simulate(scenario, agents=1, trace=False)


def test_leader_without_a_quorum_grants_no_lease():
    async def scenario(cluster):
        host, leader = await start_task(cluster), cluster.leader()
        with (
            cluster.isolated(*cluster.followers(), port=PEER_PORT),
            cluster.network.delayed([host], cluster.followers()),
        ):
            cut_s = host.process.time()
            await asyncio.sleep(2.5)
            assert cluster.leader() is leader, "it has not noticed yet"
            await asyncio.sleep(2.5)
        assert cluster.started[0].until_s <= cut_s + 4
        assert not cluster.commands()

    simulate(scenario, agents=1, election_timeout_ms=4000)


def test_task_survives_an_election_and_a_restart_of_its_agent():
    async def scenario(cluster):
        host = await start_task(cluster)
        with faults.pause(cluster, cluster.leader()):
            await asyncio.sleep(6)
        with faults.kill(cluster, host):
            await asyncio.sleep(0.5)
        await asyncio.sleep(6)
        assert list(cluster.commands()) == cluster.started[:1]

    simulate(scenario, agents=1)


def test_new_leader_rejects_a_late_verdict_of_its_predecessor():
    async def scenario(cluster):
        host, old = await start_task(cluster), cluster.leader()
        verdict = Lose(old.driver.status().term, host.name, ((task_of(cluster.started[0].task), 1),))
        with cluster.isolated(old):
            await asyncio.sleep(3)
        forward = old.driver.propose(
            [encode_request(new_request_id(old.driver.cluster_time_ms()), verdict)], old.process.time() + 5
        )
        forwarding = old.process.create_task(forward)
        await cluster.until("the verdict's result", forwarding.done)
        assert decode_result(forwarding.result()[0]).code == "conflict"

    simulate(scenario, agents=1)


def test_only_the_singleton_stops_without_a_quorum():
    async def scenario(cluster):
        async with cluster.client() as client:
            await client.services.run(SINGLETON, FOREVER, singleton=True)
            await client.services.run("web", FOREVER)
        await cluster.until("both instances", lambda: len(cluster.commands()) == 2)
        with faults.blackout(cluster):
            await asyncio.sleep(120)
            assert [each.service for each in cluster.commands()] == ["web"]
        await cluster.until("the singleton's restart", lambda: len(cluster.commands()) == 2)

    simulate(scenario, agents=1)


def test_old_instance_runs_until_the_new_one_has_stayed_healthy():
    async def scenario(cluster):
        def versions():
            return {each.version for each in cluster.commands()}

        async with cluster.client() as client:
            await client.services.run("web", FOREVER, min_healthy_s=5, drain_s=0, stop_timeout_s=1)
            await client.services.wait("web")
            await client.services.update("web", env={"BUILD": "2"})
        await cluster.until("the new instance", lambda: 2 in versions())
        await asyncio.sleep(5)
        assert versions() == {1, 2}
        await cluster.until("the end of the old instance", lambda: versions() == {2})

    simulate(scenario, agents=1)


@pytest.mark.slow
def test_replacement_goes_before_a_queue_of_higher_priority():
    cores = NODE_CPU / 1000

    async def scenario(cluster):
        def hosts():
            return [host for command, host in cluster.commands().items() if command.version]

        async with cluster.client() as client:
            await client.services.run("web", FOREVER, cpu=cores, replace_after_s=1)
            await client.services.wait("web")
            await asyncio.sleep(15)
            await client.tasks.submit(("work", "7", "0"), count=900, cpu=cores / 2, priority=100)
        await asyncio.sleep(2)
        [host] = hosts()
        with cluster.isolated(host):
            await cluster.until("the replacement", lambda: set(hosts()) - {host}, 45)

    simulate(scenario, agents=2)
