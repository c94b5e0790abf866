"""Separate submissions and groups succeed beside nodes on which every command fails."""

import pytest

from raftos.client.cluster_status import fetch_status
from tests.simulation.system.cluster import simulate
from tests.simulation.system.replacements import NODE_CPU


def run_beside_two_broken_nodes(submissions, seconds, **options):
    async def scenario(cluster):
        broken = cluster.agents[:2]
        for host in broken:
            host.supervisor.is_broken = True
        async with cluster.client() as client:
            argv = ["work", str(seconds), "0"]
            needs = {"cpu": NODE_CPU // 4}
            submitted = [
                await client.tasks.submit(argv, needs=needs, retries=2, **options) for _ in range(submissions)
            ]
            states = [(await client.tasks.wait(each.id)).state for each in submitted]
            status = await fetch_status(client._core)
        assert states.count("succeeded") == submissions
        named = {each.node for each in status.warnings if each.alarm == "TASKS_FAILING"}
        assert named == {host.name for host in broken}
        assert not status.alarms

    simulate(scenario, agents=3)


@pytest.mark.slow
def test_twelve_single_tasks_succeed():
    run_beside_two_broken_nodes(12, 150)


@pytest.mark.slow
def test_groups_succeed():
    run_beside_two_broken_nodes(4, 20, together=2)
