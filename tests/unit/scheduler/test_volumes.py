"""Volumes in the state and the planner: one owner, one writer, one node."""

import msgspec
import pytest

from raftos.errors import InvalidInput
from raftos.levels import MIN_LEVEL
from raftos.state.domains import agents, services, tasks
from raftos.state.domains.access import Origin, PutUser
from raftos.state.domains.services import Autoscale
from raftos.state.domains.volumes import ChownVolume, ForgetVolume, ListVolumes, RemoveVolume
from tests.unit.state.task_steps import rejection_code

DATA = {"volumes": {"data": ""}}


def volume(world):
    [found] = world.state.ask(ListVolumes()).items
    return found


@pytest.fixture
def database(world):
    world.put("first", extra=DATA)
    assert world.run(16)[-1].state == "healthy"
    return world


@pytest.mark.slow
@pytest.mark.parametrize("program", ["good", "crashes"])
def test_update_stops_first_and_stays_on_the_node(database, program):
    node, database.stop_s = volume(database).node, 5
    database.put("other", name="neighbour", spec={"where": {"node": node}})
    database.put(program, extra=DATA)
    history = database.run(30)
    assert max(each.total for each in history) == 1
    assert {instance.node for each in history for instance in each.instances} == {node}
    assert history[-1].state == "healthy"
    assert history[-1].version == (2 if program == "good" else 1)
    mounts = [mount for work in database.sent for mount in work.service.volumes]
    assert [each.is_new for each in mounts] == [True] + [False] * (len(mounts) - 1)


def test_service_waits_for_the_node_of_its_volume(database):
    node, [instance] = volume(database).node, database.run(1)[-1].instances
    database.state.ok(agents.Drain(node))
    drained = database.run(10)[-1]
    assert drained.instances == [instance]
    assert "is draining" in drained.waits_for
    database.state.do(agents.Undrain(node), agents.Mark(1, node, "down"))
    database.state.ok(tasks.Lose(1, node, ((tasks.task_of(instance.id), 1),)))
    lost = database.run(10)[-1]
    assert lost.instances == []
    assert lost.waits_for == f"the node {node}, which has the volume data and is down"
    database.register(node)
    assert [(each.node, each.state) for each in database.run(5)[-1].instances] == [(node, "healthy")]


def test_volume_outlives_its_service_and_is_removed_only_when_unused(database):
    state, before = database.state, volume(database)
    assert rejection_code(state, RemoveVolume("data")) == "conflict"
    assert rejection_code(state, database.command("x", name="second", extra=DATA)) == "conflict"
    database.stop_s = 5
    state.ok(services.RemoveService("web"))
    database.run(3)
    assert rejection_code(state, RemoveVolume("data")) == "conflict"
    assert database.run(10)[-1] is None
    assert volume(database) == msgspec.structs.replace(before, service="")
    elsewhere = {"where": {"node": "n3" if before.node != "n3" else "n1"}}
    assert rejection_code(state, database.command("x", spec=elsewhere, extra=DATA)) == "conflict"
    assert state.ok(RemoveVolume("data"))["state"] == "removing"
    assert rejection_code(state, database.command("x", extra=DATA)) == "conflict"
    state.ok(ForgetVolume("data", before.directory))
    database.put("again", extra=DATA)
    assert volume(database).directory != before.directory


def test_volume_is_never_detached_by_omission(database):
    assert rejection_code(database.state, database.command("second")) == "conflict"
    database.put("second", extra={"volumes": {}})
    assert volume(database).service == "web", "a rollback would need it"
    database.run(20)
    database.state.do(RemoveVolume("data"), ForgetVolume("data", volume(database).directory))
    assert rejection_code(database.state, services.RollBackService("web")) == "not_found"


def test_volume_has_one_owner(world):
    state, first, second = world.state, Origin("user:first"), Origin("user:second")
    state.do(PutUser("first", "user"), PutUser("second", "operator"))
    world.put("x", extra={**DATA, "origin": first})
    state.ok(services.ChownService("web", "second"))
    state.ok(services.RemoveService("web"))
    for caller in (first, Origin("user:second", "user", "task:1")):
        assert rejection_code(state, RemoveVolume("data", caller)) == "denied"
    state.ok(RemoveVolume("data", second))
    assert state.ask(ListVolumes()).items == []


def test_each_owner_has_its_own_volume_names(world):
    state, user = world.state, Origin("user:first")
    state.ok(PutUser("first", "user", policies=("unrestricted",)))
    world.put("x", name="theirs", extra={**DATA, "origin": user})
    for program in "xy":
        world.put(program, extra=DATA)
        world.run(16)
    theirs, own = state.ask(ListVolumes()).items
    assert theirs.name == "data"
    assert own.short_name == "data"
    assert own.service == "web"
    mounts = {
        (work.service.name, each.name, each.directory) for work in world.sent for each in work.service.volumes
    }
    assert mounts == {("theirs", "data", theirs.directory), ("web", "data", own.directory)}
    state.do(services.RemoveService("web"), services.RemoveService("theirs"))
    world.run(8)
    assert rejection_code(state, RemoveVolume("data")) == "conflict"
    assert rejection_code(state, RemoveVolume(own.name, user)) == "denied"
    assert state.ok(RemoveVolume("data.0"))["directory"] == theirs.directory


def test_volume_has_one_writer(database):
    assert rejection_code(database.state, services.ScaleService("web", 2)) == "conflict"
    for settings in ({"replicas": 2}, {"mode": "every_node"}, {"autoscale": Autoscale(1, 2)}):
        with pytest.raises(InvalidInput, match="one writer"):
            database.command("x", extra=DATA, **settings).validate()


@pytest.mark.parametrize(
    ("spec", "volumes"),
    [
        ({}, {"../data": ""}),
        ({}, {"data": "/data"}),
        *(({"image": "app"}, {"data": path}) for path in ("data", "/", "/a/../b", "/a:ro", "/a,b")),
        ({"image": "app", "secret_files": {"/a": "key"}}, {"data": "/a"}),
        *(
            ({"secret_files": {path: "key"}}, {})
            for path in ("/etc/passwd", "../a", "a//b", ".raftos-result", "")
        ),
        ({"secret_files": {"a": "key", "a/b": "key"}}, {}),
        ({"secret_files": {"a": "key"}, "cwd": "/srv"}, {}),
    ],
)
def test_path_cannot_leave_its_directory(world, spec, volumes):
    with pytest.raises(InvalidInput):
        world.command("x", spec=spec, extra={"volumes": volumes}).validate()


def test_service_waits_for_a_node_at_the_floor(world):
    for name in ("n1", "n2", "n3"):
        world.register(name, level=MIN_LEVEL - 1)
    world.put("good", extra=DATA)
    assert f"feature level {MIN_LEVEL}" in world.run(5)[-1].waits_for
    world.register("n2")
    assert [each.node for each in world.run(5)[-1].instances] == ["n2"]


def test_volume_stays_on_a_node_that_was_lost_before_its_first_report(world):
    world.behaviours["silent"] = lambda _: None
    world.put("silent", extra=DATA)
    [instance] = world.run(4)[-1].instances
    lost = tasks.Lose(1, instance.node, ((tasks.task_of(instance.id), 1),))
    world.state.do(agents.Mark(1, instance.node, "down"), lost)
    assert (world.run(5)[-1].instances, volume(world).state) == ([], "ready")


@pytest.mark.parametrize("keeps_leader", [False, True])
def test_instance_restarts_on_a_drained_node_until_that_shuts_down(database, keeps_leader):
    if keeps_leader:
        database.keep_leader()
    [old] = database.run(1)[-1].instances
    ending = tasks.Ending(old.node, tasks.task_of(old.id), 1, 1)
    database.state.do(agents.Drain(old.node), tasks.Finish((ending,)))
    [new] = database.run(8)[-1].instances
    assert new.node == old.node
    assert new.state == "healthy"
    assert new.id != old.id
    assert database.run(8)[-1].instances == [new]
    database.register(old.node, shutting_down="yes")
    assert database.run(8)[-1].instances == []


def test_new_login_with_the_owners_name_gets_no_empty_volume(world):
    state = world.state
    ann = {**DATA, "owner": "ann", "origin": Origin("user:ann")}
    state.ok(PutUser("ann", "user"))
    world.put("x", extra={**DATA, "owner": "ann"})
    state.ok(services.RemoveService("web"))
    before = volume(world)
    [rejected] = state.do(world.command("x", extra=ann))
    assert rejected.code == "conflict"
    assert "raftos volume chown data.0 user:ann" in rejected.message
    assert volume(world) == before
    assert state.ask(services.ListServices()).items == []
    state.ok(ChownVolume("data.0", "ann"))
    world.put("x", extra=ann)
    assert volume(world).directory == before.directory


def test_service_is_stopping_until_its_instance_has_ended(database):
    database.stop_s = 5
    database.state.ok(services.StopService("web"))
    history = database.run(20)
    assert {each.state for each in history if each.total} == {"stopping"}
    assert history[-1].state == "stopped"
