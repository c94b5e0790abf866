"""No task starts only to be preempted, and none displaces others unless it can start."""

import asyncio

import pytest

from raftos.rpc.agents import Ended
from raftos.state.domains import ledger, usage
from raftos.state.domains.access import Origin
from raftos.state.domains.tasks import Show, Submit
from tests.unit.api.harness import run
from tests.unit.scheduler.loop_harness import fake_agents, keep_running, submitted
from tests.unit.scheduler.task_mix import MINUTE_MS
from tests.unit.scheduler.team import end, firm, soft, start, started, stopped
from tests.waiting import until


@pytest.mark.parametrize(("user", "count"), [("ann", 80), ("bob", 80), ("ann", 1)])
def test_old_background_array_is_preempted_once_for_each_core(team, cluster, user, count):
    team.node(cores=8)
    background = start(team, soft(), count=999, priority=10)
    cluster.now_ms += 45 * MINUTE_MS
    names = [team.submit(user, count=count) for _ in range(80 // count)]
    running = []
    preemptions = 0
    for _ in range(80):
        victims = stopped(cluster)
        preemptions += len(victims)
        end(cluster, *victims)
        running += started(cluster)
        running = [each for each in running if not each.startswith(f"{background}.")]
        end(cluster, running.pop(0), exit_code=0)
        running += started(cluster)
    assert {cluster.ask(Show(name)).state for name in names} == {"succeeded"}
    assert preemptions == 8
    assert cluster.ask(Show(background)).states["running"] == 8


def test_odd_core_does_not_go_to_the_owner_who_would_lose_it(team, cluster):
    team.node(cores=3)
    older = start(team, soft(), count=99)
    team.submit("bob", soft(), count=99)
    end(cluster, *stopped(cluster))
    started(cluster)
    end(cluster, f"{older}.1", exit_code=0)
    assert started(cluster)
    assert not stopped(cluster)


def test_background_uses_what_urgent_work_cannot(team, cluster):
    team.node()
    start(team, firm(3))
    team.submit("bob", firm(2))
    background = team.submit("ann", soft(), priority=10)
    assert started(cluster) == [background]


def test_task_without_a_budget_displaces_nothing(team, cluster):
    team.node()
    victim = start(team, soft(4), priority=10)
    team.submit("bob")
    for name in ("revenue", "empty"):
        cluster.ok(ledger.OpenAccount(name, origin=Origin("cluster")))
    cluster.ok(usage.SetPrices("revenue", cpu=1))
    cluster.ok(usage.SetBudget("user:bob", "empty"))
    assert not stopped(cluster)
    team.submit("cy")
    assert stopped(cluster) == [victim]


@pytest.mark.parametrize("wait_s", [1.3, 1.7])
def test_last_core_that_a_large_task_lacks_is_not_lent(tmp_path, wait_s):
    async def scenario(api):
        async with fake_agents(api, "a1", act=keep_running) as [agent]:
            blocker = (await submitted(api, Submit(firm())))["id"]
            await submitted(api, Submit(soft(), count=9, priority=10))
            await until(lambda: len(agent.ran) == 2)
            large = (await submitted(api, Submit(firm(2))))["id"]
            await asyncio.sleep(wait_s)
            agent.ended[blocker, 1] = Ended(blocker, 1, 0)
            await until(lambda: (large, 1) in agent.ran)
            assert len(agent.ran) == 3

    run(tmp_path, scenario)
