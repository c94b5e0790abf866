"""Many pending tasks cause no long step of the event loop, or of the garbage collector."""

import asyncio
import gc
from itertools import repeat

from raftos.scheduler import loading, loop
from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.services.view import read_services
from raftos.state.domains import services, tasks
from raftos.state.domains.agents.domain import all_agents
from raftos.state.domains.tasks.queries import OpenSubmission, OpenTask
from tests.unit.api.harness import run
from tests.unit.scheduler.loop_harness import fake_agents, keep_running, state_of, submitted
from tests.waiting import until


def test_new_leader_loads_its_cache_in_steps(tmp_path, monkeypatch):
    turn, sizes, wait = [], [], SchedulerCache._enqueue

    def end_turn():
        sizes.append(len(turn))
        turn.clear()

    def counted(*given):
        if not turn:
            asyncio.get_running_loop().call_soon(end_turn)
        turn.append(wait(*given))

    monkeypatch.setattr(loading, "LOADED_TASKS", 10)
    monkeypatch.setattr(SchedulerCache, "_enqueue", counted)

    async def scenario(api):
        name = (await submitted(api, tasks.Submit(tasks.Spec(("true",)), count=25)))["id"]
        async with fake_agents(api, "a1"):
            await until(lambda: state_of(api, name).state == "succeeded")
        assert sizes[:3] == [10, 10, 5]

    run(tmp_path, scenario)


def test_new_leader_places_tasks_before_it_has_loaded_its_queue(tmp_path, monkeypatch):
    gate, load_queue = [], loading.load_queue

    def stalled(*given):
        while not gate:
            yield
        yield from load_queue(*given)

    monkeypatch.setattr(loading, "load_queue", stalled)
    monkeypatch.setattr(loop, "LOAD_S", 0)

    async def scenario(api):
        old = (await submitted(api, tasks.Submit(tasks.Spec(("true",)))))["id"]
        async with fake_agents(api, "a1"):
            await until(lambda: api.member.read_now(all_agents))
            new = (await submitted(api, tasks.Submit(tasks.Spec(("true",)))))["id"]
            await until(lambda: state_of(api, new).state == "succeeded")
            assert state_of(api, old).state == "pending"
            gate.append(True)
            await until(lambda: state_of(api, old).state == "succeeded")

    run(tmp_path, scenario)


def test_pending_instance_does_not_wait_for_the_queue_to_load(tmp_path, monkeypatch):
    async def scenario(api):
        def states():
            return [each.task_state for view in api.member.read_now(read_services) for each in view.instances]

        async with fake_agents(api, "a1", act=keep_running):
            with monkeypatch.context() as patch:
                patch.setattr(loop.SchedulerTerm, "may_place", False)
                await submitted(api, services.PutService("web", tasks.Spec(("web",))))
                await until(lambda: states() == [tasks.PENDING])
            monkeypatch.setattr(loading, "load_queue", lambda *_: repeat(None))
            monkeypatch.setattr(loop, "LOAD_S", 0)
            api.cluster.elect(api.cluster.leader_id)
            await until(lambda: states() == [tasks.RUNNING])

    run(tmp_path, scenario)


def test_pending_submissions_add_no_work_for_the_garbage_collector():
    loaded = SchedulerCache()
    submission = OpenSubmission(1, False, 0, "", tasks.Demand(needs={"cpu": 1}))
    loaded.load([submission], [OpenTask(tasks.task_of("1"), tasks.PENDING, 0, None, 0)], (), 0)
    loaded.ready.refresh()
    entry = loaded.ready.entries[1]
    assert not any(map(gc.is_tracked, (entry, entry.queue, entry.queue.demand)))
