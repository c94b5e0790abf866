"""A node on which commands fail does not use up their retries."""

from collections import Counter

import pytest

from raftos.rpc.agents import Heartbeat
from raftos.scheduler import placement
from raftos.state.domains.tasks import NUMBER_MASK, Show, name_of, task_of
from tests.unit.scheduler.planned import explain
from tests.unit.scheduler.team import end, firm, soft, start, started, stopped


def simulate(cluster, name, outcome, step_s=1, each_step=lambda _: None):
    """Run until `name` ends, and return the seconds and the attempts by node.

    `outcome(node, number, seconds)` gives the duration and exit code of an attempt that starts.
    """
    ends = {}
    attempts = Counter()
    for seconds in range(0, 1000 * step_s, step_s):
        for task in [task for task, (end_s, _) in ends.items() if end_s <= seconds]:
            end(cluster, name_of(task), exit_code=ends.pop(task)[1])
        if int(name) not in cluster.cache.queues:
            return seconds, attempts
        for node, tasks in cluster.round().items():
            for task in map(task_of, tasks):
                duration_s, code = outcome(node, task & NUMBER_MASK, seconds)
                ends[task] = seconds + duration_s, code
                attempts[node] += 1
        each_step(seconds)
        cluster.now_ms += step_s * 1000
    raise AssertionError("it did not end")


@pytest.mark.parametrize(
    ("broken", "breaks_at_s", "elections_s"), [(1, 0, ()), (2, 0, ()), (1, 300, ()), (1, 0, (60, 900))]
)
def test_array_succeeds_beside_broken_nodes(team, cluster, broken, breaks_at_s, elections_s):
    def outcome(node, _number, seconds):
        return (1, 1) if node != "n0" and seconds >= breaks_at_s else (120, 0)

    for number in range(1 + broken):
        team.node(f"n{number}")
    array = team.submit("ann", firm(retries=1), count=60)
    simulate(cluster, array, outcome, 20, lambda seconds: seconds in elections_s and cluster.change_leader())
    assert cluster.ask(Show(array)).states == {"succeeded": 60}


def avoiding(team, **options):
    team.node("good")
    team.node("bad")
    array = team.submit("ann", firm(retries=1), count=40, **options)
    end(team.cluster, *team.cluster.round()["bad"], exit_code=1)
    team.cluster.now_ms += placement.RESERVE_AFTER_MS
    assert not started(team.cluster)
    return array


def test_avoided_node_is_reported_and_stays_open_to_other_work(team, cluster):
    array = avoiding(team)
    assert "it avoids bad" in dict(explain(cluster.cache, cluster.now_ms))[int(array)]
    assert [each.node for each in cluster.cache.failures.warnings()] == ["bad"]
    for user in ("ann", "bob"):
        other = team.submit(user)
        assert cluster.round() == {"bad": [other]}


def test_nothing_is_preempted_on_an_avoided_node(team, cluster):
    avoiding(team)
    start(team, soft(4), "bob", priority=0)
    assert not stopped(cluster) + stopped(cluster, 3_600_000)


def test_repaired_node_is_used_again(team, cluster):
    avoiding(team)
    cluster.now_ms += 5 * 60_000
    end(cluster, *cluster.round()["bad"], exit_code=0)
    assert len(cluster.round()["bad"]) == 4
    assert not list(cluster.cache.failures.warnings())


def test_array_does_not_wait_forever_for_its_healthy_node(team, cluster):
    array = avoiding(team)
    end(cluster, *map(name_of, list(cluster.cache.nodes["good"].tasks)), exit_code=0)
    start(team, firm(4, where={"node": "good"}), "bob", priority=100)
    assert simulate(cluster, array, lambda *_: (1, 1), 10)[0] < 3600 + 600  # Last retries wait for an hour.


@pytest.mark.parametrize(("nodes", "count", "limit_s"), [(1, 1, 14), (3, 1, 14), (1, 24, 26), (3, 48, 21)])
def test_work_that_fails_everywhere_is_not_delayed(team, cluster, nodes, count, limit_s):
    for number in range(nodes):
        team.node(f"n{number}")
    array = team.submit("ann", firm(retries=3), count=count)
    seconds, attempts = simulate(cluster, array, lambda *_: (1, 1))
    assert seconds <= limit_s
    assert len(attempts) == nodes
    assert attempts.total() == 4 * count


@pytest.mark.parametrize("together", [None, 2])
def test_excluded_node_gets_no_task_and_older_agents_do(cluster, together):
    cluster.node("n1", 8)
    array = cluster.submit(firm(exclude_nodes=("n1",)), count=4, together=together)
    cluster.now_ms += 1_000
    assert not started(cluster)
    assert "other than n1" in dict(explain(cluster.cache, cluster.now_ms))[int(array)]
    cluster.node("n2")
    assert list(cluster.round()) == ["n2"]
    assert [each.spec for each in cluster.agents().respond(Heartbeat(agent="id-n2")).assigned] == [firm()] * 2
