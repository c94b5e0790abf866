"""Preemptible tasks use idle capacity, and give it back to work that goes first."""

import random

import pytest
from msgspec.structs import replace

from raftos.errors import InvalidInput
from raftos.levels import LEVEL
from raftos.rpc.agents import Attempt, Heartbeat, Stop
from raftos.scheduler import placement, preemption
from raftos.state.command import Rejected
from raftos.state.domains import agents, tasks
from raftos.state.domains.access import Origin, PutUser
from raftos.state.domains.tasks import Cancel, SetDefaults, Show, Spec, name_of, task_of
from raftos.state.domains.tasks.preemption import Preempt
from tests.unit.scheduler.task_mix import MINUTE_MS
from tests.unit.scheduler.team import USERS, end, firm, soft, start, started, stopped
from tests.unit.scheduler.world import put, serving
from tests.unit.state.task_steps import settle


@pytest.mark.parametrize("exit_code", [None, 1, 143])
def test_victim_uses_no_retry_or_loss_and_names_its_displacer(team, cluster, exit_code):
    team.node()
    victim = start(team, soft(4), priority=10)
    cluster.now_ms += 24 * 60 * MINUTE_MS  # Its age would give it the first turn.
    for _ in range(3):
        urgent = team.submit("ann", firm(2))
        assert not stopped(cluster, 0)
        assert stopped(cluster) == [victim]
        assert not started(cluster)
        end(cluster, victim, exit_code=exit_code)
        assert started(cluster) == [urgent]
        assert cluster.ask(Show(victim)).attempts[-1].reason == f"preempted by task {urgent}"
        end(cluster, urgent, exit_code=0)
        assert started(cluster) == [victim]
    end(cluster, victim, exit_code=0)
    assert cluster.ask(Show(victim)).state == "succeeded"
    assert cluster.ask(Show(victim)).reason is None


def test_task_that_had_already_succeeded_is_not_repeated(team, cluster):
    team.node()
    victim = start(team, soft(4), priority=10)
    team.submit("bob")
    assert stopped(cluster) == [victim]
    end(cluster, victim, exit_code=0)
    assert cluster.ask(Show(victim)).state == "succeeded"
    assert cluster.ask(Show(victim)).reason is None


@pytest.mark.parametrize(
    ("victim", "waiting", "options"),
    [
        (firm(4), firm(), {"priority": 100}),
        (soft(4), firm(), {}),
        (soft(4), firm(), {"priority": 49}),
        (soft(4), firm(5), {"priority": 100}),
        (soft(4), firm(where={"zone": "b"}), {"priority": 100}),
        (soft(4), firm(), {"priority": 100, "count": 5, "together": 5}),
    ],
)
def test_nothing_is_stopped_without_the_option_the_turn_or_a_gain(team, cluster, victim, waiting, options):
    team.node()
    start(team, victim)
    team.submit("ann", waiting, **options)
    assert not stopped(cluster, 0) + stopped(cluster) + stopped(cluster, 600 * MINUTE_MS)


def test_nothing_is_stopped_for_a_task_that_waits_for_its_dependency(team, cluster):
    team.node()
    team.submit("bob", after=(start(team, soft(4)),), priority=100)
    assert not stopped(cluster)


def test_victims_lose_the_least_work(team, cluster):
    team.node("n1"), team.node("n2")
    on = {name: {"where": {"node": name}} for name in ("n1", "n2")}
    start(team, soft(2, **on["n1"]))
    cluster.now_ms += 60 * MINUTE_MS
    older = start(team, soft(2, **on["n1"]))
    start(team, firm(1, **on["n2"]))
    large, small = start(team, soft(2, **on["n2"])), start(team, soft(1, **on["n2"]))
    team.submit("bob", firm(2), priority=60)
    assert stopped(cluster) == [large]
    team.submit("bob", firm(2), priority=60)
    assert stopped(cluster) == [older]
    team.submit("bob", firm(1), priority=60)
    assert stopped(cluster) == [small]


@pytest.mark.parametrize("leader_changes_at", range(4))
def test_room_is_kept_and_no_second_set_is_stopped(team, cluster, leader_changes_at):
    team.node("n1"), team.node("n2")
    array = start(team, soft(), count=99, priority=10)
    cluster.now_ms += 600 * MINUTE_MS
    urgent = team.submit("ann", firm(2))
    first, second = stopped(cluster)
    for step, ending in enumerate([(), (first,), (second,)]):
        end(cluster, *ending)
        if step == leader_changes_at:
            cluster.change_leader()
        assert not stopped(cluster)
        assert started(cluster) == ([urgent] if step == 2 else [])
    assert not stopped(cluster)
    end(cluster, urgent, exit_code=0)
    assert started(cluster) == [first, second], "they keep their place in the array"
    assert first.startswith(array)


def test_kept_room_is_released_when_the_task_starts_elsewhere_or_is_cancelled(team, cluster):
    team.node()
    first, second = start(team, soft(2), priority=0), start(team, soft(2), priority=0)
    moved, cancelled = team.submit("bob", firm(2)), team.submit("bob", firm(2))
    assert stopped(cluster) == sorted([first, second])
    team.node("n2", 2)
    assert started(cluster) == [moved]
    cluster.ok(Cancel(cancelled))
    end(cluster, first, second)
    assert started(cluster) == sorted([first, second])


@pytest.mark.parametrize("whole", [False, True])
def test_cancellation_wins_over_a_preemption(team, cluster, whole):
    team.node(cores=1)
    array = start(team, soft(), count=1, priority=0)
    team.submit("bob")
    [victim] = stopped(cluster)
    cluster.ok(Cancel(array if whole else victim))
    end(cluster, victim)
    assert cluster.ask(Show(victim)).state == "cancelled"


@pytest.mark.parametrize("has_new_leader", [False, True])
@pytest.mark.parametrize("first_code", [None, 0])
def test_group_stops_and_restarts_whole_without_a_retry(team, cluster, first_code, has_new_leader):
    team.node("n1", 2), team.node("n2", 2)
    group = start(team, soft(retries=1), count=4, together=4, priority=0)
    ranks = [f"{group}.{number}" for number in range(1, 5)]
    for _ in range(2):
        urgent = team.submit("bob")
        assert stopped(cluster) == ranks
        end(cluster, ranks[0], exit_code=first_code)
        end(cluster, ranks[1])
        settle(cluster)
        if has_new_leader:
            cluster.change_leader()
        assert not stopped(cluster)
        end(cluster, *ranks[2:])
        assert started(cluster) == [urgent]
        end(cluster, urgent, exit_code=0)
        assert started(cluster) == ranks
    end(cluster, *ranks, exit_code=1)
    settle(cluster)
    cluster.now_ms += MINUTE_MS
    assert started(cluster) == ranks, "its one retry is left"


def test_group_displaces_tasks_on_several_nodes(team, cluster):
    for name in ("n1", "n2", "n3"):
        team.node(name, 2)
    start(team, soft(), count=6, priority=0)
    group = team.submit("bob", firm(2), count=2, together=2)
    victims = stopped(cluster)
    end(cluster, *victims)
    assert len(victims) == 4
    assert started(cluster) == [f"{group}.1", f"{group}.2"]


def test_equal_owners_end_with_equal_shares(team, cluster):
    team.node(cores=12)
    for user, shares in zip(USERS, (12, 6, 4), strict=True):
        team.submit(user, soft(), count=99)
        started(cluster)
        while victims := stopped(cluster):
            end(cluster, *victims)
            started(cluster)
        assert set(team.settle().values()) == {shares}
    assert not stopped(cluster, 6000 * MINUTE_MS)


def test_own_tasks_make_room_under_the_owners_limit(team, cluster):
    team.node(cores=32)
    team.limit(cpu=4000)
    start(team, soft(), count=99, priority=0)
    start(team, soft(), "bob", priority=0)
    urgent = team.submit("ann", firm(2))
    assert not started(cluster)
    first, second = stopped(cluster)
    end(cluster, first)
    assert not started(cluster) + stopped(cluster)
    end(cluster, second)
    assert started(cluster) == [urgent]


def test_reserved_capacity_is_lent_and_taken_back_on_time(team, cluster):
    """The borrower is older, and its owner has the smaller share, so only the loan lets it be stopped."""
    team.node("n1"), team.node("n2", 1)
    start(team, firm(where={"node": "n2"}), "bob")
    blocker = start(team, firm(1, 60), "cy")
    dependency = start(team, firm(1, 60), "cy")
    borrower = team.submit("ann", soft(2), after=(dependency,))
    large = team.submit("bob", firm(4))
    other = team.submit("bob", firm())
    cluster.now_ms += placement.RESERVE_AFTER_MS
    assert not started(cluster)
    promised = cluster.cache.placement.reservations["n1"].start_ms
    end(cluster, dependency, exit_code=0)
    assert started(cluster) == [borrower]
    assert not started(cluster) + stopped(cluster)
    assert cluster.cache.placement.reservations["n1"].start_ms <= promised
    end(cluster, blocker, exit_code=0)
    assert not started(cluster)
    assert stopped(cluster) == [borrower]
    end(cluster, borrower)
    assert started(cluster) == [large]
    assert cluster.ask(Show(other)).state == "pending"


@pytest.mark.parametrize("priority", [50, 51])
def test_only_a_higher_priority_takes_a_borrowers_place(team, cluster, priority):
    team.node()
    start(team, firm())
    team.submit("ann", firm(4))
    cluster.now_ms += placement.RESERVE_AFTER_MS
    borrower = start(team, soft(3), "bob", priority=0)
    team.submit("cy", firm(), priority=priority)
    reservations = cluster.cache.placement.reservations.values()
    cluster.cache.placement.keep_turns(each.submission for each in reservations)
    assert stopped(cluster) == ([borrower] if priority > 50 else [])


def test_default_applies_to_new_tasks_that_do_not_opt_out(team, cluster):
    team.node()
    start(team, firm(), priority=0)
    assert cluster.ok(SetDefaults(preemptible=True))["preemptible"]
    victim = start(team, firm(), priority=0)
    start(team, firm(preemptible=False), priority=0)
    cluster.ok(SetDefaults(preemptible=False))
    start(team, firm(), priority=0)
    team.submit("bob", count=4)
    assert stopped(cluster) == [victim]


def test_agent_is_told_to_interrupt_until_it_reports_the_end(team, cluster):
    team.node()
    victim = start(team, soft(4), priority=0)
    urgent = team.submit("bob")
    stopped(cluster)
    cluster.change_leader()
    tracker, sync = cluster.agents(), Heartbeat(agent="id-n1", held=(Attempt(victim, 1),))
    tracker.receive([sync], "m1", 0.0)
    assert tracker.respond(sync).stop == (Stop(victim, 1, True, f"preempted by task {urgent}"),)


def test_earlier_leader_or_attempt_stops_nothing(team, cluster):
    team.node()
    task = task_of(start(team, soft()))
    assert cluster.ok(Preempt(1, "task 1", ((task, 2),))) == {"tasks": []}
    cluster.ok(agents.Lead(2))
    assert isinstance(cluster.do(Preempt(1, "task 1", ((task, 1),)))[0], Rejected)


@pytest.mark.parametrize("seed", range(6))
def test_displacement_settles_and_every_stop_starts_a_task(team, cluster, seed):
    rng = random.Random(seed)
    for number in range(3):
        team.node(f"n{number}", rng.choice((2, 4, 8)))
    for _ in range(15):
        size = rng.choice((1, 1, 2, 3))
        options = {
            "count": size * rng.randint(1, 3),
            "together": size,
            "priority": rng.choice((10, 50, 50, 90)),
        }
        team.submit(rng.choice(USERS), soft(rng.choice((1, 1, 2, 4))), **options)
        seen = set()
        while True:
            started(cluster)
            running = frozenset(cluster.cache.locations)
            assert running not in seen, "a loop"
            seen.add(running)
            if not (victims := stopped(cluster, rng.choice((1_000, 200 * MINUTE_MS)))):
                break
            displacers = {each.rpartition(" ")[2] for each in cluster.cache.preemption.victims.values()}
            end(cluster, *victims)
            assert displacers <= {name.partition(".")[0] for name in started(cluster)}
        assert all(node.free["cpu"] >= 0 for node in cluster.cache.nodes.values())


def fill(world, **origin):
    world.register("n1", LEVEL)
    spec = Spec(("job",), needs={"cpu": 200}, where={"node": "n1"}, preemptible=True)
    world.state.ok(tasks.Submit(spec, count=50, together=1, priority=100, **origin))
    world.run(2)


def stop_for_service(world, node="n1"):
    victims = preemption.plan(world._cache, 1, world.state.now_ms)
    for command in victims:
        assert command.by.startswith("service ")
        world.state.ok(command)
        world.state.ok(tasks.Finish(tuple(tasks.Ending(node, *item) for item in command.items)))
    return [name_of(task) for command in victims for task, _ in command.items]


def test_new_service_displaces_any_priority(world):
    world.keep_leader()
    fill(world)
    put(world, "v1", 500)
    world.run(2)
    assert len(stop_for_service(world)) == 3
    assert serving(world.run(5)[-1]) == [1]
    assert not stop_for_service(world)


@pytest.mark.parametrize(("soft_node", "free_node"), [("n1", None), ("n2", None), ("n3", None), ("n1", "n3")])
def test_instance_prefers_free_capacity_and_then_preemptible_tasks(world, soft_node, free_node):
    world.keep_leader()
    for node in ("n1", "n2", "n3"):
        world.register(node, LEVEL)
        spec = Spec(("job",), needs={"cpu": 1000}, where={"node": node}, preemptible=node == soft_node)
        if node != free_node:
            world.state.ok(tasks.Submit(spec, together=1))
    world.run(2)
    world.put("v1", spec={"needs": {"cpu": 500}})
    assert [each.node for each in world.run(2)[-1].instances] == [free_node or soft_node]
    assert len(stop_for_service(world, soft_node)) == (not free_node)
    assert serving(world.run(5)[-1]) == [1]


def test_victim_does_not_learn_the_name_of_another_users_service(world):
    world.keep_leader()
    world.state.ok(PutUser("ann", "admin"))
    fill(world, origin=Origin("user:ann"))
    put(world, "v1", 500)
    world.run(2)
    assert [each.by for each in preemption.plan(world._cache, 1, world.state.now_ms)] == [
        "another user's service"
    ]


def test_update_of_a_service_gets_the_room_that_it_lacks(world):
    world.keep_leader()
    put(world, "v1", 200, mode="singleton")
    world.run(20)
    fill(world)
    put(world, "v2", 600, mode="singleton")
    world.run(2)
    assert len(stop_for_service(world)) == 2
    assert serving(world.run(15)[-1]) == [2]


def test_service_cannot_be_preemptible(world):
    command = world.command("v1")
    with pytest.raises(InvalidInput, match="preemptible"):
        replace(command, spec=replace(command.spec, preemptible=True)).validate()
