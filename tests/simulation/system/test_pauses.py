"""Directed faults for `on_disconnect="pause"`. The cluster fails any run in which a replaced attempt runs."""

import asyncio

import pytest

from raftos.errors import InvalidInput
from tests.simulation.system import faults
from tests.simulation.system.cluster import SINGLETON, simulate
from tests.simulation.system.steps import second_attempt, start_task
from tests.simulation.system.workloads import FOREVER


def test_default_pauses_tasks_and_singletons_until_their_node_returns():
    async def scenario(cluster):
        async with cluster.client() as client:
            assert (await client.tasks.defaults()).on_disconnect == "stop"
            await client.tasks.set_defaults(on_disconnect="pause")
            assert (await client.tasks.defaults()).on_disconnect == "pause"
            small = {"needs": {"cpu": 100}}
            stopped = await client.tasks.submit(FOREVER, on_disconnect="stop", losses=0, **small)
            await client.tasks.submit(FOREVER, **small)
            await client.services.run(SINGLETON, FOREVER, singleton=True, **small)
            await client.services.run("web", FOREVER, **small)
            with pytest.raises(InvalidInput, match="--singleton"):
                await client.services.update("web", on_disconnect="pause")
        await cluster.until("all commands", lambda: len(cluster.commands()) == 4)
        with faults.blackout(cluster):
            await asyncio.sleep(10)
            assert [each.service for each in cluster.commands() if not each.is_frozen] == ["web"]
            cluster.kill(*cluster.agents)
        await asyncio.sleep(20)
        cluster.boot(*cluster.agents)
        await asyncio.sleep(3)
        running = [each for each in cluster.commands() if not each.is_frozen]
        assert running == [each for each in cluster.started if each.task != stopped.id]

    simulate(scenario, agents=1)


def test_replaced_attempt_is_killed_while_frozen():
    async def scenario(cluster):
        with cluster.isolated(await start_task(cluster, on_disconnect="pause")):
            await second_attempt(cluster)
            assert len(cluster.commands()) == 2
        await cluster.until(
            "the first attempt's end", lambda: list(cluster.commands()) == cluster.started[1:]
        )

    simulate(scenario, agents=2, agent_clock_rate=0.81)
