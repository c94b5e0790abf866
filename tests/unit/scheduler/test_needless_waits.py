"""Reservations and limits hold back only what a waiting task can use, and replacements go first."""

import pytest
from msgspec.structs import replace

from raftos.scheduler import placement
from raftos.scheduler.queues import AGEING_MS
from raftos.state.domains import access, agents, tasks
from raftos.state.domains.tasks import Spec
from tests.unit.scheduler.planned import explain
from tests.unit.scheduler.reservations import DAY, blocked_group, reasons, spec, started
from tests.unit.scheduler.team import ANN, Team, needing
from tests.unit.scheduler.world import serving


@pytest.mark.parametrize("together", [1, 2])
def test_waiting_gpu_task_holds_only_what_it_needs(cluster, together):
    Team(cluster).node(cores=32, gpu=together)
    first = cluster.submit(needing(gpu=together))
    cluster.round()
    second = cluster.submit(needing(gpu=1, cpu=4000), count=together, together=together)
    cluster.now_ms += placement.RESERVE_AFTER_MS
    cluster.submit(count=99)
    assert len(started(cluster)) == 31 - 4 * together
    assert not started(cluster)
    cluster.end("n1", first, exit_code=0)
    cluster.round()
    assert cluster.ask(tasks.Show(second)).states == {"running": together}


def test_tasks_beside_a_reservation_leave_it_its_owners_limit(cluster):
    team = Team(cluster)
    team.node(cores=32, gpu=1)
    team.limit(cpu=8000)
    first = team.submit("bob", needing(gpu=1))
    team.settle()
    large = team.submit("ann", needing(gpu=1, cpu=4000))
    cluster.now_ms += placement.RESERVE_AFTER_MS
    team.submit("ann", count=99)
    assert team.settle() == {"bob": 1, "ann": 4}
    team.submit("cy", needing(gpu=1), count=9)
    cluster.end("n1", first, exit_code=0)
    team.settle()
    assert cluster.ask(tasks.Show(large)).state == "running"


@pytest.mark.parametrize(("count", "is_told"), [(1, True), (12, True), (13, False)])
@pytest.mark.parametrize("minutes", [None, DAY])
def test_time_limit_is_suggested_exactly_if_it_would_help(cluster, minutes, count, is_told):
    blocked_group(cluster, minutes)
    cluster.submit(spec(1, DAY + 1))
    name = cluster.submit(spec(1), count=count, together=count)
    assert not started(cluster)
    assert ("could start now with a --time-limit" in reasons(cluster)[name]) == is_told
    cluster.submit(spec(1, 10), count=count, together=count)
    assert bool(started(cluster)) == is_told


def test_time_limit_is_not_suggested_once_the_reservation_is_due(cluster):
    group, _ = blocked_group(cluster, 5)
    cluster.now_ms += 5 * AGEING_MS
    name = cluster.submit(spec(1))
    assert not started(cluster)
    assert f"reserved for task {group}" in reasons(cluster)[name]
    assert "--time-limit" not in reasons(cluster)[name]


def limit_ann(world, cpu):
    world.state.do(access.PutUser("ann", "user"), access.SetPolicy("lab", write=("tasks", "service:")))
    world.state.ok(access.AttachPolicy("lab", ANN.principal))
    world.state.ok(access.SetLimits("lab", access.PolicyLimits(cpu=cpu)))


def submit(world, cpu, **options):
    return world.state.ok(tasks.Submit(Spec(("job",), needs={"cpu": cpu}), **options))["id"]


def test_task_that_cannot_fit_beside_its_owners_service_blocks_no_other(world):
    world.keep_leader()
    limit_ann(world, 800)
    world.put("v1", spec={"needs": {"cpu": 300}}, extra={"origin": ANN})
    world.run(3)
    large = submit(world, 600, origin=ANN)
    world.run(6)
    small = submit(world, 100, origin=ANN)
    world.run(1)
    assert [world.state.ask(tasks.Show(each)).state for each in (large, small)] == ["pending", "running"]
    cache = world._cache
    assert "services or sessions to end" in cache.shares[ANN.principal].obstacle(
        cache.queues[int(large)].demand
    )


@pytest.mark.parametrize("has_new_leader", [False, True])
@pytest.mark.parametrize(("cpu", "limit"), [(200, None), (900, None), (600, 1000)])
def test_replacement_goes_before_an_old_queue(world, cpu, limit, has_new_leader):
    """With the limit, the queue takes the owner's share instead of the node."""
    world.keep_leader()
    limit_ann(world, limit)
    world.put("v1", spec={"needs": {"cpu": cpu}}, extra={"origin": ANN}, replace_after_ms=0)
    [instance] = world.run(14)[-1].instances
    array = submit(world, 200, count=99, together=1, priority=100, origin=ANN)
    world.run(1)
    world.state.ok(agents.Mark(1, instance.node, "down"))
    world.run(3)
    world.state.ok(tasks.Explain(1, changes := tuple(explain(world._cache, world.state.now_ms + 1000))))
    world._cache.note_explained(changes)
    world.run(5)
    if has_new_leader:
        world.change_leader()
    cache = world._cache
    [node] = [cache.queues[each >> tasks.NUMBER_BITS].demand.where["node"] for each in cache.instances]
    assert node != instance.node
    for task, place in sorted(cache.locations.items()):
        if limit or place.node == node:
            world.state.ok(tasks.Finish((tasks.Ending(place.node, task, place.attempt, 0),)))
            world.run(1)
    assert serving(world.run(3)[-1]) == [1]
    assert world.state.ask(tasks.Show(array)).states["running"] >= (2 if limit else 5)


def pending_replacement(world, **options):
    """A service of 600 millicores on n1 has lost its instance and its hold."""
    world.keep_leader()
    without_ports = Spec(("v1",), needs={"cpu": 600}, where={"node": "n1"})
    world.state.ok(replace(world.command("v1", replace_after_ms=0, **options), spec=without_ports))
    world.run(14)
    world.state.ok(agents.Mark(1, "n1", "down"))
    world.run(3)
    world.state.ok(agents.Mark(1, "n1", "alive"))


def test_replacement_over_a_lowered_limit_blocks_no_task(world):
    limit_ann(world, 1000)
    pending_replacement(world, extra={"origin": ANN})
    world.state.ok(access.SetLimits("lab", access.PolicyLimits(cpu=500)))
    world.run(3)
    assert world._cache.ready.replacements
    name = submit(world, 100, origin=ANN)
    world.run(1)
    assert world.state.ask(tasks.Show(name)).state == "running"


def test_short_tasks_are_not_prefetched_past_a_replacement(world):
    pending_replacement(world)
    array = world.state.ok(tasks.Submit(Spec(("job",), needs={"cpu": 500}, where={"node": "n1"}), count=99))
    world.run(3)
    assert world._cache.ready.replacements
    world._cache.record_duration(tasks.task_of(array["id"]), 10)
    assert not placement.plan(world._cache, world.state.now_ms)
