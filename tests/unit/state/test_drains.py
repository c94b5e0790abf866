"""A drain's record, its deadline, and who cancelled a task."""

import pytest

from raftos.state.domains import agents, tasks
from raftos.state.domains.agents import Drain, Forget, Mark, Register, Undrain, drains
from raftos.state.domains.tasks import Cancel, Ending, Finish, Retry, Spec, Submit, task_of
from raftos.state.domains.tasks.eviction import Evict
from tests.unit.enabling import enabled
from tests.unit.state.task_steps import TRUE, assigned, rejection_code, settle


def register(cluster, agent_id):
    cluster.ok(Register(term=1, id=agent_id, name="n1", endpoint="", version="", capacity={}, labels={}))
    return cluster.ask(agents.Get("n1"))


@pytest.fixture
def cluster(feeder):
    enabled(feeder.machine)
    register(feeder, "first")
    return feeder


def test_repeated_drain_changes_only_what_it_gives(cluster):
    first = cluster.ok(Drain("n1", "disk", 5_000, by="ann"))["drain"]
    cluster.now_ms += 1_000
    assert cluster.ok(Drain("n1", by="bob"))["drain"] == first
    later = cluster.ok(Drain("n1", deadline_ms=5_000, by="bob"))["drain"]
    assert later == first | {"deadline_ms": first["since_ms"] + 6_000}
    assert "drain" not in cluster.ok(Undrain("n1"))


@pytest.mark.parametrize("meanwhile", ["nothing", "undrain", "expiry"])
def test_replacement_inherits_the_drain(cluster, meanwhile):
    for command in (Drain("n1", "disk", by="ann"), Mark(1, "n1", "down"), Forget("n1")):
        cluster.ok(command)
    if meanwhile == "undrain":
        cluster.ok(Undrain("n1"))
        assert rejection_code(cluster, Undrain("n1")) == "not_found"
    cluster.now_ms += drains.KEPT_MS if meanwhile == "expiry" else drains.KEPT_MS - 1
    agent = register(cluster, "second")
    assert agent.draining == (meanwhile == "nothing")
    assert bool(agent.drain) == (meanwhile == "nothing")


def test_deadline_requeues_a_task_without_using_a_retry_or_a_loss(cluster):
    task = cluster.ok(Submit(Spec(("true",), losses=1)))["id"]
    for attempt in (1, 2, 3):
        assigned(cluster, task, start=True)
        cluster.ok(Drain("n1", deadline_ms=5_000))
        assert cluster.due(cluster.now_ms + 4_999) == []
        cluster.now_ms += 5_000
        settle(cluster)
        cluster.ok(Finish((Ending("n1", task_of(task), attempt, 143),)))
        assert cluster.ask(tasks.Show(task)).state == "pending"
        cluster.ok(Undrain("n1"))


def test_eviction_that_an_undrain_overtakes_stops_nothing(cluster):
    task = cluster.ok(Submit(TRUE))["id"]
    assigned(cluster, task, start=True)
    cluster.ok(Drain("n1", deadline_ms=0))
    assert cluster.due() == [Evict("n1")]
    cluster.ok(Undrain("n1"))
    assert cluster.ok(Evict("n1")) == {"tasks": []}


def test_each_task_names_who_cancelled_it_until_a_retry(cluster):
    array = cluster.ok(Submit(TRUE, count=2))["id"]
    names = (array, f"{array}.1", f"{array}.2")
    cluster.ok(Cancel(names[1], by="ann"))
    cluster.ok(Cancel(array, by="bob"))
    settle(cluster)
    assert [cluster.ask(tasks.Show(each)).cancelled_by for each in names] == ["bob", "ann", "bob"]
    cluster.ok(Retry(array))
    assert not any(cluster.ask(tasks.Show(each)).cancelled_by for each in names)


def evict_half_of_a_group(cluster, spec):
    """Evict the second of three ranks, end the attempts one at a time, and return the ranks."""
    group = cluster.ok(Submit(spec, count=3, together=3))["id"]
    nodes = {f"{group}.1": "n2", f"{group}.2": "n1", f"{group}.3": "n3"}
    for rank, node in nodes.items():
        assigned(cluster, rank, node, start=True)
    cluster.ok(Drain("n1", deadline_ms=0))
    settle(cluster)
    for rank in sorted(nodes, key=nodes.get):
        cluster.ok(Finish((Ending(nodes[rank], task_of(rank), 1, 143),)))
        settle(cluster)
    return [cluster.ask(tasks.Show(rank)) for rank in nodes]


def test_deadline_restarts_a_whole_group_without_retries(cluster):
    ranks = evict_half_of_a_group(cluster, Spec(("true",), retries=0))
    assert [rank.state for rank in ranks] == ["pending"] * 3


def test_deadline_cancels_a_whole_group_without_losses(cluster):
    ranks = evict_half_of_a_group(cluster, Spec(("true",), losses=0))
    assert [rank.cancelled_by for rank in ranks] == ["the drain of n1"] * 3
