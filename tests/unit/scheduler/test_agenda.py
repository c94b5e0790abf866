"""Only the services that may need a step are planned. The periodic sweep, which would hide a gap, is off."""

import asyncio
from random import Random

import pytest

from raftos.scheduler.services import agenda, planner
from raftos.state.domains import agents, services, tasks
from tests.unit.api.harness import run
from tests.unit.scheduler.loop_harness import fake_agents, keep_running, submitted
from tests.unit.scheduler.world import ZONES
from tests.waiting import until


@pytest.fixture(autouse=True)
def no_sweep(monkeypatch):
    monkeypatch.setattr(agenda, "SWEPT", 0)


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.nightly) for n in range(1, 5))])
def test_every_service_that_needs_a_step_is_due(world, monkeypatch, seed):
    """The planner looks at all services here, and the agenda runs beside it."""
    random, plan, skipped, own = Random(seed), planner.ServicePlanner.plan, [], None

    def checked(self, views, now_ms, transfers):
        nonlocal own
        own, cache = own or agenda.Agenda(self._tracker), self._tracker.cache
        own._tracker = self._tracker
        own.tick(now_ms, cache.fleet)
        own.add(cache.take_changed_services())
        own.update(own.due, views)
        steps, due = plan(self, views, now_ms, transfers), list(own.due)
        assert [each for each in steps if each.name not in due] == []
        own.planned(due, now_ms, {})
        skipped.append(len(views) - len(due))
        return steps

    monkeypatch.setattr(planner.ServicePlanner, "plan", checked)
    world.keep_leader()
    world.run(1)
    world.state.machine.on_events(lambda batches: [own.follow(each) for each in batches])
    world.behaviours |= {
        "tires": lambda age_s: {"healthy": age_s < 25},
        "ends": lambda age_s: 0 if age_s > 25 else {},
    }
    choice = random.choice
    for _ in range(40 if seed else 12):
        spec = {"needs": {"cpu": choice((300, 600, 1_000, 9_000))}}
        settings = choice(({"replicas": choice((0, 1, 2))}, {"mode": choice(("singleton", "every_node"))}))
        put = world.command(
            choice(("app", "app", "tires", "ends", "crashes")), name=choice("abcd"), spec=spec, **settings
        )
        other = (
            tasks.Submit(tasks.Spec(("ends",)), count=2),
            choice((agents.Drain, agents.Undrain, agents.Undrain))(choice(list(ZONES))),
        )
        world.state.do(choice(other), put)
        world.run(choice((3, 30)))
    assert sum(skipped) > 50


def test_idle_services_are_not_planned_and_a_round_is_bounded(tmp_path, monkeypatch):
    rounds, plan = [], planner.ServicePlanner.plan

    def counted(self, views, now_ms, transfers, names):
        rounds.append(names)
        return plan(self, views, now_ms, transfers, names)

    monkeypatch.setattr(planner.ServicePlanner, "plan", counted)
    monkeypatch.setattr(agenda, "ROUND_STEPS", 4 * agenda.SERVICE_STEPS)

    async def scenario(api):
        large = tasks.Spec(("app",), needs={"cpu": 4_000})
        for number in range(20):
            await submitted(
                api,
                services.PutService(
                    f"s{number}", large, settings=services.ServiceSettings(replicas=number % 2)
                ),
            )
        async with fake_agents(api, "a1"):
            await asyncio.sleep(2)
            assert max(map(len, rounds)) == 4
            rounds.clear()
            await submitted(api, tasks.Submit(tasks.Spec(("true",))))
            await asyncio.sleep(3)
            assert rounds == []
            async with fake_agents(api, "a2", act=keep_running, beside=True, cores=64) as [actor]:
                await until(lambda: len(actor.ran) == 10)

    run(tmp_path, scenario)
