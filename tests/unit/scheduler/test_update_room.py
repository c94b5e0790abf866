"""An update stops an instance only once its successor has room."""

import pytest

from raftos.state.domains import access, tasks
from tests.unit.scheduler.world import put, serving

ONE_WRITER = [{"mode": "singleton"}, {"extra": {"volumes": {"data": ""}}}]


def fill(world, cpu, count=1):
    """Submit tasks that are never queued on a node in advance."""
    spec = tasks.Spec(("job",), needs={"cpu": cpu}, where={"node": "n1"})
    name = world.state.ok(tasks.Submit(spec, count=count, together=1))["id"]
    world.run(2)
    return name


@pytest.fixture(autouse=True)
def _leader(world):
    world.keep_leader()


@pytest.mark.parametrize("options", ONE_WRITER)
def test_update_without_room_leaves_the_instance_running(world, options):
    put(world, "v1", 200, **options)
    world.run(20)
    fill(world, 700)
    put(world, "v2", 600, **options)
    seen = world.run(25)
    assert all(serving(each) == [1] for each in seen)
    assert seen[1].waits_for == "0.4 cores to become free on n1, which is busy with tasks"
    assert seen[-1].rollout.state == "rolled_back"
    assert seen[1].waits_for in seen[-1].rollout.reason
    assert world.state.ask(tasks.Show(fill(world, 100) + ".1")).state == "running"


@pytest.mark.slow
@pytest.mark.parametrize("options", ONE_WRITER)
def test_room_is_collected_and_held_while_the_instance_stops(world, options):
    put(world, "v1", 200, **options)
    world.run(20)
    array = fill(world, 200, count=50)
    put(world, "v2", 600, **options)
    world.run(1)
    for number in (1, 2):
        world.state.ok(tasks.Finish((tasks.Ending("n1", tasks.task_of(f"{array}.{number}"), 1, 0),)))
        world.run(1)
    world.stop_s = 3
    assert serving(world.run(12)[-1]) == [2]
    assert world.state.ask(tasks.Show(array)).states["running"] == 2


@pytest.mark.slow
@pytest.mark.parametrize(("max_unavailable", "version"), [(0, 1), (1, 2)])
def test_rolling_update_on_a_full_node_reuses_the_old_share(world, max_unavailable, version):

    put(world, "v1", 200)
    world.run(20)
    fill(world, 200, count=50)
    put(world, "v2", 200, max_unavailable=max_unavailable)
    service = world.run(14)[-1]
    assert serving(service) == [version]
    assert ("--max-unavailable 1 would stop" in service.waits_for) == (version == 1)


@pytest.mark.parametrize("cpu", [600, 900])
def test_waiting_service_does_not_take_the_held_room(world, cpu):
    put(world, "v1", 600, mode="singleton")
    world.run(20)
    put(world, "x", 600, name="other")
    put(world, "v2", cpu, mode="singleton")
    assert serving(world.run(14)[-1]) == [2]


def test_queued_tasks_do_not_take_the_successors_share_of_a_limit(world):
    state, owner = world.state, access.Origin("user:first")
    state.do(access.PutUser("first", "user"), access.SetPolicy("lab", write=("tasks", "service:")))
    state.ok(access.AttachPolicy("lab", owner.principal))
    state.ok(access.SetLimits("lab", access.PolicyLimits(cpu=1200)))
    options = {"mode": "singleton", "extra": {"origin": owner}}
    put(world, "v1", 600, **options)
    world.run(20)
    state.ok(tasks.Submit(tasks.Spec(("job",), needs={"cpu": 600}), count=9, origin=owner))
    put(world, "v2", 600, **options)
    assert serving(world.run(14)[-1]) == [2]
