"""An exception in any background job is reported, and the job runs again."""

import asyncio
import inspect
from collections import Counter
from unittest.mock import Mock

from raftos.common import background
from tests.simulation.system.cluster import simulate
from tests.simulation.system.steps import start_task


def test_every_job_is_reported_and_runs_again_after_an_exception(monkeypatch):
    repeat, started, reported, resumed, log = background._repeat, set(), set(), set(), Mock()
    raised = Counter()

    def faulty(name, step, interval_s, _first_s, _retry_s, wake):
        started.add(job := (asyncio.get_running_loop().name, name))

        async def run():
            if raised[job] < background.FAILING_AFTER:
                raised[job] += 1
                raise ZeroDivisionError
            reported.update({job} if name in background.failing() else ())
            resumed.add(job)
            return await result if inspect.isawaitable(result := step()) else None

        return repeat(name, run, interval_s, 0, 0.01, wake)

    async def scenario(cluster):
        await start_task(cluster)
        await cluster.until("all jobs", lambda: started == resumed)

    monkeypatch.setattr(background, "_repeat", faulty)
    monkeypatch.setattr(background, "_log", log)
    simulate(scenario, agents=1)
    assert reported == started
    assert log.exception.call_count == raised.total()
    names = {name for _, name in started}
    assert names > {"disk guard", "admission control", "audit log", "placement groups", "services", "agent"}


def test_status_names_a_failing_job_of_a_member_or_an_agent_until_it_recovers(monkeypatch):
    is_broken = True

    async def check(_monitor):
        assert not is_broken

    async def scenario(cluster):
        nonlocal is_broken
        async with cluster.client() as client:
            await asyncio.sleep(15)
            status = await client.status()
            assert {each.node for each in status.warnings if each.alarm == "JOB_FAILING"} == {
                each.name for each in status.nodes
            }
            assert not status.alarms
            is_broken = False
            await asyncio.sleep(10)
            assert not (await client.status()).warnings

    monkeypatch.setattr("raftos.agent.session.monitor.SessionMonitor.check", check)
    monkeypatch.setattr("raftos.member.health.load_history.LoadHistory.note", check)
    monkeypatch.setattr(background, "_log", Mock())
    simulate(scenario, members=1, agents=1)
