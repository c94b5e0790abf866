"""The service planner against the real state, with nodes that do as they are told."""

from collections import Counter

import msgspec
import pytest

from raftos.probes.health import Thresholds
from raftos.scheduler.services.autoscaler import Autoscaler
from raftos.state.domains import services, tasks
from raftos.state.domains.access import Origin, PutUser
from raftos.state.domains.services import Autoscale, PutService, Route, ServiceSettings
from tests.unit.state.task_steps import rejection_code


@pytest.mark.parametrize("program", ["good", "crashes", "sick"])
@pytest.mark.parametrize(
    ("options", "count", "least", "most"),
    [
        ({"replicas": 8}, 8, 8, 12),
        ({"mode": "every_node"}, 3, 3, 5),
        ({"mode": "singleton"}, 1, 0, 1),
        ({"replicas": 3, "fixed_ports": {"http": 80}, "max_unavailable": 1}, 3, 2, 3),
        ({"mode": "every_node", "fixed_ports": {"http": 80}, "max_unavailable": 1}, 3, 2, 3),
    ],
)
def test_update_stays_within_bounds_and_ends_on_a_healthy_version(
    world, program, options, count, least, most
):
    world.put("first", **options)
    world.run(16)
    world.put(program, **options)
    history = world.run(45)
    assert min(each.healthy for each in history) == least
    assert max(each.total for each in history) <= most
    final = history[-1]
    assert final.state == "healthy"
    assert final.updated == count
    assert final.total == count
    assert world.planned == []
    assert (final.version, final.rollout.state) == (
        (2, "complete") if program == "good" else (1, "rolled_back")
    )


def test_update_without_room_is_rolled_back_and_says_why(world):
    world.put("first", {"http": 80}, replicas=3)
    before = world.run(16)[-1]
    world.put("good", {"http": 80}, replicas=3)
    after = world.run(20)[-1]
    assert after.instances == before.instances
    assert "--max-unavailable" in after.rollout.reason


def test_instances_spread_over_zones_and_are_found_nearest_first(world):
    for count in (8, 4):
        world.put("good", replicas=count, spread="zone")
        assert Counter(each.zone for each in world.run(16)[-1].instances) == {"a": count / 2, "b": count / 2}
    found = world.state.ask(services.FindInstances("web", near="n2")).items
    assert [each.node for each in found] == ["n2", "n1", "n3", "n3"]


@pytest.mark.slow
def test_crash_loop_backs_off(world):
    world.put("crashes")
    final = world.run(100)[-1]
    assert final.state == "degraded"
    assert final.failure.reason == "exit code 1"
    assert 6 <= final.failure.count <= 8
    assert rejection_code(world.state, tasks.Retry(final.failure.task)) == "conflict"


def test_ten_versions_are_kept_including_the_last_healthy_one(world):
    world.put("good")
    world.run(16)
    for number in range(12):
        world.put(f"untried-{number}")
    assert [each.version for each in world.run(1)[0].versions] == [*range(13, 4, -1), 1]
    assert world.state.ok(services.RollBackService("web"))["version"] == 1


def test_host_belongs_to_its_first_owner(world):
    def routed(name, user, route):
        settings = ServiceSettings(routes=(Route.parse(route),))
        return PutService(
            name, tasks.Spec(("x",), ports=("http",)), settings=settings, origin=Origin(f"user:{user}")
        )

    world.state.do(PutUser("first", "user"), PutUser("second", "user"))
    world.state.ok(routed("web", "first", "app.example"))
    assert rejection_code(world.state, routed("login", "second", "app.example/login")) == "denied"
    assert rejection_code(world.state, routed("web", "second", "other.example")) == "denied"
    assert rejection_code(world.state, routed("copy", "first", "app.example/")) == "conflict"
    by_task = msgspec.structs.replace(
        routed("web", "first", "a"), origin=Origin("user:first", "user", "task:1")
    )
    assert rejection_code(world.state, by_task) == "denied"
    world.state.ok(services.RemoveService("web"))
    world.state.ok(routed("login", "second", "app.example/login"))


def test_autoscaler_rises_at_once_and_falls_only_after_complete_low_samples():
    scaler, scale, count = Autoscaler(), Autoscale(2, 6, 60, down_after_ms=100), 3
    steps = [
        (0, [0] * 3, 3),
        (1, [63] * 3, 3),
        (2, [90] * 3, 5),
        (50, [0] * 5, 5),
        (200, [0] * 4, 5),
        (301, [0] * 5, 2),
        (302, [900], 6),
    ]
    for now_ms, percents, expected in steps:
        count = scaler.replicas(scale, count, percents, now_ms)
        assert count == expected, now_ms


def test_flapping_instance_needs_more_passes_each_time():
    thresholds, seen = Thresholds(), ""
    for result in "+-+--++--++++":
        thresholds.record(passed=result == "+")
        seen += "+" if thresholds.healthy else "-"
    assert seen == "++++--++----+"
