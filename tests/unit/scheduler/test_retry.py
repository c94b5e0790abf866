"""`tasks.retry` keeps the order of dependencies, and restarts whole groups."""

from itertools import chain

import pytest

from raftos.state.domains.tasks import Cancel, Extend, Retry, Show, Spec, Submit
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder
from tests.unit.state.task_steps import run, settle


@pytest.fixture(autouse=True)
def _node(cluster):
    cluster.node("n1", cores=8)
    yield
    cluster.machine.check()


def started(cluster):
    settle(cluster)
    return sorted(chain(*cluster.round().values()))


def ranks(name, *numbers):
    return [f"{name}.{number}" for number in numbers]


def failed_pair(cluster):
    first = cluster.submit()
    second = cluster.submit(after=(first, first))
    assert started(cluster) == [first]
    cluster.end("n1", first, exit_code=1)
    assert not started(cluster)
    return first, second


@pytest.mark.parametrize("has_new_leader", [False, True])
@pytest.mark.parametrize("exit_code", [0, 1])
def test_retry_waits_for_a_retried_dependency(cluster, exit_code, has_new_leader):
    first, second = failed_pair(cluster)
    cluster.do(Retry(first), Retry(second))
    if has_new_leader:
        cluster.change_leader()
    assert started(cluster) == [first]
    assert first in cluster.ask(Show(second)).waits_for
    cluster.end("n1", first, 2, exit_code=exit_code)
    assert started(cluster) == ([] if exit_code else [second])
    assert cluster.ask(Show(second)).state == ("failed" if exit_code else "running")


def test_retry_overrides_a_failed_dependency(cluster):
    _, second = failed_pair(cluster)
    cluster.ok(Retry(second))
    assert started(cluster) == [second]


@pytest.mark.parametrize("together", [None, 2])
@pytest.mark.parametrize("part", ["", ".1"])
def test_retry_of_a_cancelled_task_releases_nothing(cluster, part, together):
    first = cluster.submit()
    array = cluster.submit(count=4, together=together, after=(first,))
    cluster.do(Cancel(array + part), Retry(array + part))
    assert started(cluster) == [first]
    cluster.end("n1", first, exit_code=0)
    assert started(cluster) == ranks(array, 1, 2, 3, 4)


def test_retry_just_after_a_dependency_failed_releases_no_other_task(cluster):
    first = cluster.submit()
    array = cluster.submit(count=2, after=(first,))
    cluster.round()
    cluster.end("n1", first, exit_code=1)
    cluster.do(Cancel(f"{array}.1"), Retry(f"{array}.1"))
    assert not cluster.round()
    assert not started(cluster)


@pytest.mark.parametrize("has_new_leader", [False, True])
@pytest.mark.parametrize("is_stopping", [False, True])
@pytest.mark.parametrize("part", ["", ".2"])
def test_group_restarts_whole(cluster, part, is_stopping, has_new_leader):
    name = cluster.submit(count=6, together=3)
    cluster.round()
    for task in ranks(name, 1, 4, 5, 6):
        cluster.end("n1", task, exit_code=0, result=b"7")
    cluster.end("n1", f"{name}.2", exit_code=1)
    if not is_stopping:
        cluster.end("n1", f"{name}.3", exit_code=143)
    assert cluster.ok(Retry(name + part)) == {"id": name + part, "count": 3, "more": False}
    if has_new_leader:
        cluster.change_leader()
    if is_stopping:
        assert not started(cluster)
        assert cluster.ask(Show(f"{name}.2")).waits_for == "its retry, once its group has stopped"
        cluster.end("n1", f"{name}.3", exit_code=143)
    assert started(cluster) == ranks(name, 1, 2, 3)
    assert [cluster.ask(Show(task)).result for task in ranks(name, 1, 4)] == [None, 7]
    for task in ranks(name, 1, 2, 3):
        cluster.end("n1", task, 2, exit_code=0)
    assert cluster.ask(Show(name)).states == {"succeeded": 6}


@pytest.mark.parametrize("retries", [0, 1])
def test_retried_group_gets_exactly_its_retries_again(cluster, retries):
    name = cluster.submit(Spec(("true",), retries=retries), count=2, together=2)
    cluster.round()
    cluster.ok(Cancel(f"{name}.1"))
    cluster.end("n1", f"{name}.1", exit_code=143)
    cluster.ok(Retry(f"{name}.1"))
    cluster.end("n1", f"{name}.2", exit_code=143)
    for attempt in range(2, 3 + retries):
        settle(cluster)
        cluster.now_ms += 2_000
        assert started(cluster) == ranks(name, 1, 2)
        for task in ranks(name, 1, 2):
            cluster.end("n1", task, attempt, exit_code=1)
    assert cluster.ask(Show(name)).state == "failed"


@pytest.mark.parametrize("part", ["", ".1"])
def test_restart_can_be_cancelled_and_retried(cluster, part):
    name = cluster.submit(count=2, together=2)
    cluster.round()
    cluster.end("n1", f"{name}.1", exit_code=1)
    cluster.do(Retry(name), Cancel(name + part))
    cluster.end("n1", f"{name}.2", exit_code=143)
    assert cluster.ask(Show(name)).states == {"cancelled": 2}
    cluster.ok(Retry(name))
    assert started(cluster) == ranks(name, 1, 2)


def test_many_groups_are_retried_in_steps(cluster):
    name = cluster.submit(count=900, together=300, more=True)
    cluster.ok(Extend(name, count=300))
    cluster.do(*map(Cancel, ranks(name, 1, 301, 601, 901)))
    answers = [cluster.ok(Retry(name)) for _ in range(2)]
    assert [(each["count"], each["more"]) for each in answers] == [(900, True), (300, False)]


def test_level_7_retries_as_released(tmp_path):
    state = Feeder(tmp_path / "old")
    enabled(state.machine, 7)
    first = state.ok(Submit(Spec(("true",))))["id"]
    name = state.ok(Submit(Spec(("true",)), count=2, together=2, after=(first,)))["id"]
    run(state, f"{name}.1", exit_code=0)
    run(state, f"{name}.2", exit_code=1)
    assert state.ok(Retry(name))["count"] == 1
    shown = state.ask(Show(name))
    assert shown.states == {"succeeded": 1, "pending": 1}
    assert shown.waits_for is None
    state.close()
