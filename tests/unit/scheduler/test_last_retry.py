"""Retries of single tasks and groups wait for other nodes, and a warning names the node that they left."""

import pytest

from raftos.state.domains import agents
from raftos.state.domains.sessions import OpenSession
from raftos.state.domains.tasks import Extend
from tests.unit.scheduler.task_mix import MINUTE_MS
from tests.unit.scheduler.team import ANN, end, end_all, firm, nodes_after, start, started


def fail_beside_a_busy_node(team, spec, exit_code=1, **options):
    team.node("good")
    others = start(team, firm(), count=4)
    team.node("bad")
    start(team, spec, name="train", **options)
    end_all(team.cluster, "bad", exit_code)
    return others


@pytest.mark.parametrize("size", [None, 2])
@pytest.mark.parametrize("has_elections", [False, True])
def test_wait_for_a_busy_node_is_bounded(team, cluster, size, has_elections):
    fail_beside_a_busy_node(team, firm(retries=2), count=size, together=size)
    elect = cluster.change_leader if has_elections else lambda: None
    for minutes in (1, 60):
        elect()
        assert not nodes_after(cluster, minutes - 0.1)
        elect()
        assert nodes_after(cluster, 0.2) == ["bad"]
        elect()
        end_all(cluster, "bad", 1)


@pytest.mark.parametrize("change", [agents.Mark(1, "good", "down"), agents.Drain("good")])
def test_wait_ends_when_the_other_node_leaves(team, cluster, change):
    fail_beside_a_busy_node(team, firm(retries=1))
    assert not nodes_after(cluster, 5)
    cluster.ok(change)
    cluster.now_ms += 1_000
    assert list(cluster.round()) == ["bad"]


def test_retry_does_not_wait_for_a_session(team, cluster):
    team.node("good", 1, labels=["tmux"], memory=8 << 30)
    cluster.ok(OpenSession(unenforced=True, origin=ANN))
    team.settle()
    team.node("bad")
    end(cluster, start(team, firm(retries=1)), exit_code=1)
    assert nodes_after(cluster, 0.1) == ["bad"]


@pytest.mark.parametrize(("cores", "size"), [(4, None), (2, 2)])
def test_large_retry_reserves_the_other_node_and_leaves_its_own(team, cluster, cores, size):
    others = fail_beside_a_busy_node(team, firm(cores, retries=1), count=size, together=size)
    assert not nodes_after(cluster, 5)
    team.submit("ann", count=50)
    assert list(cluster.round()) == ["bad"]
    for number in range(1, 5):
        assert not started(cluster)
        end(cluster, f"{others}.{number}", exit_code=0)
    assert len(cluster.round()["good"]) == (size or 1)


@pytest.mark.parametrize("has_election", [False, True])
def test_group_leaves_only_the_node_that_failed_first(team, cluster, has_election):
    team.node("a")
    team.node("b")
    start(team, firm(retries=1), count=2, together=2)
    end_all(cluster, "b", 1)
    cluster.now_ms += 100
    end_all(cluster, "a", 1)
    if has_election:
        cluster.change_leader()
    assert nodes_after(cluster, 0.1) == ["a"]


def test_group_that_needs_every_node_does_not_wait(team, cluster):
    team.node("a")
    team.node("b")
    start(team, firm(4, retries=1), count=2, together=2)
    end_all(cluster, "a", 1)
    end_all(cluster, "b", 1)
    assert nodes_after(cluster, 0.1) == ["a", "b"]


def warned(cluster):
    cluster.round()
    return [each.node for each in cluster.cache.failures.warnings()]


def retry_elsewhere(team, first_code=1, second_code=0):
    fail_beside_a_busy_node(team, firm(retries=1), first_code)
    end_all(team.cluster, "good", 0)
    assert nodes_after(team.cluster, 0.1) == ["good"]
    assert not warned(team.cluster)
    end_all(team.cluster, "good", second_code)


@pytest.mark.parametrize(("codes", "nodes"), [((1, 0), ["bad"]), ((1, 1), []), ((124, 0), [])])
def test_warning_needs_a_success_elsewhere_and_expires(team, cluster, codes, nodes):
    retry_elsewhere(team, *codes)
    assert warned(cluster) == nodes
    cluster.now_ms += 61 * MINUTE_MS
    assert not warned(cluster)


@pytest.mark.parametrize(
    ("user", "name", "nodes"), [("ann", "train", []), ("ann", "ls", ["bad"]), ("bob", "train", ["bad"])]
)
def test_node_stays_open_and_only_the_same_work_clears_its_warning(team, cluster, user, name, nodes):
    retry_elsewhere(team)
    task = team.submit(user, name=name)
    assert cluster.round() == {"bad": [task]}
    end(cluster, task, exit_code=0)
    assert warned(cluster) == nodes


def test_warning_of_an_array_ends_with_it(team, cluster):
    fail_beside_a_busy_node(team, firm(retries=1), count=4)
    end_all(cluster, "good", 0)
    assert nodes_after(cluster, 0.1) == ["good"]
    cluster.now_ms += 1_000
    assert warned(cluster) == ["bad"]
    end_all(cluster, "good", 0)
    assert not warned(cluster)


def test_many_waiting_retries_do_not_hold_up_their_array(team, cluster):
    team.node("busy")
    start(team, firm(4))
    team.node("free", 70)
    array = start(team, firm(retries=1), count=70, more=True)
    end_all(cluster, "free", 1)
    assert not nodes_after(cluster, 1)
    cluster.ok(Extend(array, count=10))  # These are queued behind the retries.
    fresh = []
    for _ in range(5):
        cluster.now_ms += 1_000
        fresh += started(cluster)
    assert len(fresh) == 10
