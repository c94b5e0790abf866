"""Submitting, running, cancelling, retrying and retaining tasks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from raftos.errors import InvalidInput, NotFound
from raftos.state.command import Command
from raftos.state.domains import agents
from raftos.state.domains.tasks import (
    KEEP_MS,
    LEAST_MS,
    Assign,
    Assignment,
    Cancel,
    Ending,
    Extend,
    Finish,
    Lose,
    Recall,
    Retry,
    Show,
    Spec,
    Start,
    Starting,
    Submit,
    expiry,
    task_of,
)
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder
from tests.unit.state.task_steps import TRUE, assigned, rejection_code, run, settle


@pytest.fixture
def cluster(feeders: Callable[..., Feeder]) -> Feeder:
    """A machine with the current feature level enabled."""
    feeder = feeders()
    enabled(feeder.machine)
    return feeder


def test_single_task_reports_each_state_and_its_result(cluster: Feeder) -> None:
    answer = cluster.ok(Submit(TRUE))
    name = answer["id"]
    assert answer == {"id": name, "count": 1}
    assert cluster.ask(Show(name)).state == "pending"
    assigned(cluster, name)
    assert cluster.ask(Show(name)).state == "assigned"
    cluster.ok(Start(1, (Starting("n1", task_of(name), 1, {"http": 8080}),)))
    assert cluster.ask(Show(name)).ports == {"http": 8080}
    cluster.ok(Finish((Ending("n1", task_of(name), 1, 0, result=b'{"sum": 3}'),)))
    shown = cluster.ask(Show(name))
    assert shown.state == "succeeded"
    assert shown.node == "n1"
    assert shown.exit_code == 0
    assert shown.result == {"sum": 3}
    assert [(each.attempt, each.accepted) for each in shown.attempts] == [(1, True)]


@pytest.mark.parametrize(("node", "attempt"), [("n1", 1), ("n2", 2)])
def test_result_of_another_attempt_or_node_is_not_accepted(cluster: Feeder, node: str, attempt: int) -> None:
    name = cluster.ok(Submit(TRUE))["id"]
    assigned(cluster, name, start=True)
    cluster.ok(Lose(1, "n1", ((task_of(name), 1),)))
    cluster.now_ms += 60_000
    assigned(cluster, name, start=True)
    cluster.ok(Finish((Ending(node, task_of(name), attempt, 0),)))
    assert cluster.ask(Show(name)).state == "running"


def test_idempotency_key_returns_the_first_submission(cluster: Feeder) -> None:
    first = cluster.ok(Submit(TRUE, key="nightly"))
    assert cluster.ok(Submit(TRUE, key="nightly", priority=1)) == first
    run(cluster, first["id"], exit_code=0)
    assert cluster.ok(Submit(TRUE, key="nightly")) == first


def test_group_fails_with_its_first_lost_task_and_retries_whole(cluster: Feeder) -> None:
    """The other group of the same array keeps running."""
    name = cluster.ok(Submit(TRUE, count=4, together=2))["id"]
    tasks = tuple(task_of(f"{name}.{number}") for number in (1, 2, 3, 4))
    placed = (Assignment("n1", tasks[::2], start=True), Assignment("n2", tasks[1::2], start=True))
    cluster.ok(Assign(1, placed))
    cluster.ok(Lose(1, "n1", ((tasks[0], 1),)))
    cluster.ok(Finish((Ending("n2", tasks[1], 1, 143),)))
    assert cluster.ask(Show(name)).states == {"failed": 1, "cancelled": 1, "running": 2}
    assert cluster.ok(Retry(name))["count"] == 2


def test_array_numbers_its_tasks_and_counts_their_states(cluster: Feeder) -> None:
    name = cluster.ok(Submit(TRUE, items=("a", "b", "c")))["id"]
    run(cluster, f"{name}.1", exit_code=0)
    run(cluster, f"{name}.2", exit_code=3, reason="no")
    shown = cluster.ask(Show(name))
    assert shown.state == "running"
    assert shown.states == {"succeeded": 1, "failed": 1, "pending": 1}
    second = cluster.ask(Show(f"{name}.2"))
    assert second.item == "b"
    assert second.exit_code == 3
    assert second.reason == "no"
    with pytest.raises(NotFound, match=f"there is no task '{name}.4'"):
        cluster.ask(Show(f"{name}.4"))


def test_open_array_releases_dependents_only_when_complete(cluster: Feeder) -> None:
    name = cluster.ok(Submit(TRUE, count=1, more=True))["id"]
    after = cluster.ok(Submit(TRUE, after=(name,)))["id"]
    run(cluster, f"{name}.1", exit_code=0)
    settle(cluster)
    assert cluster.ask(Show(after)).waits_for == f"{name} to succeed"
    assert cluster.ok(Extend(name, count=1, more=True)) == {"id": name, "count": 2}
    run(cluster, f"{name}.2", exit_code=0)
    cluster.ok(Extend(name))
    settle(cluster)
    assert cluster.ask(Show(after)).waits_for is None
    assert rejection_code(cluster, Extend(name, count=1)) == "conflict"


def test_failure_propagates_to_all_dependents(cluster: Feeder) -> None:
    first = cluster.ok(Submit(TRUE))["id"]
    second = cluster.ok(Submit(TRUE, count=3, after=(first,)))["id"]
    third = cluster.ok(Submit(TRUE, after=(second,)))["id"]
    run(cluster, first, exit_code=1)
    settle(cluster)
    shown = cluster.ask(Show(third))
    assert shown.state == "failed"
    assert shown.reason == f"{second}, which it waited for, did not succeed"
    late = cluster.ok(Submit(TRUE, after=(first,)))["id"]
    settle(cluster)
    assert cluster.ask(Show(late)).state == "failed"
    assert rejection_code(cluster, Submit(TRUE, after=("99999",))) == "not_found"


@pytest.mark.parametrize("count", [None, 3])
def test_dependent_of_a_failed_task_waits_for_nothing(cluster: Feeder, count: int | None) -> None:
    first = cluster.ok(Submit(TRUE))["id"]
    second = cluster.ok(Submit(TRUE, count=count, after=(first,)))["id"]
    run(cluster, first, exit_code=1)
    assert cluster.ask(Show(second)).waits_for in {None, f"{first} to succeed"}
    settle(cluster)
    assert cluster.ask(Show(second)).waits_for is None


def test_cancelled_running_task_ends_when_its_node_reports(cluster: Feeder) -> None:
    """A pending task is cancelled immediately, and cancelling a finished one is a conflict."""
    name = cluster.ok(Submit(TRUE, count=2))["id"]
    assigned(cluster, f"{name}.1", start=True)
    assert cluster.ok(Cancel(name)) == {"id": name, "cancelled": 1, "stopping": 1, "more": False}
    assert cluster.ask(Show(f"{name}.1")).state == "running"
    cluster.ok(Finish((Ending("n1", task_of(f"{name}.1"), 1, 0),)))
    assert cluster.ask(Show(name)).states == {"cancelled": 2}
    assert rejection_code(cluster, Cancel(name)) == "conflict"


def test_large_array_is_cancelled_in_steps(cluster: Feeder) -> None:
    name = cluster.ok(Submit(TRUE, count=1_000, more=True))["id"]
    cluster.ok(Extend(name, count=500))
    assert cluster.ok(Cancel(name))["more"]
    settle(cluster)
    assert cluster.ask(Show(name)).states == {"cancelled": 1_500}


def test_retry_reruns_only_failed_tasks(cluster: Feeder) -> None:
    name = cluster.ok(Submit(TRUE, count=2))["id"]
    run(cluster, f"{name}.1", exit_code=0)
    run(cluster, f"{name}.2", exit_code=1)
    assert cluster.ok(Retry(name)) == {"id": name, "count": 1, "more": False}
    run(cluster, f"{name}.2", 2, exit_code=0)
    assert cluster.ask(Show(name)).state == "succeeded"
    attempts = cluster.ask(Show(f"{name}.2")).attempts
    assert [(each.state, each.accepted) for each in attempts] == [("failed", False), ("succeeded", True)]
    assert rejection_code(cluster, Retry(name)) == "conflict"


def test_commands_of_a_deposed_leader_are_rejected(cluster: Feeder) -> None:
    name = cluster.ok(Submit(TRUE))["id"]
    assigned(cluster, name, start=True)
    cluster.ok(agents.Lead(2))
    task = task_of(name)
    late: list[Command] = [
        Assign(1, (Assignment("n2", (task,)),)),
        Recall(1, ((task, 1),)),
        Start(1, (Starting("n1", task, 1),)),
        Lose(1, "n1", ((task, 1),)),
        agents.Mark(1, "n1", "down"),
        agents.Lead(1),
    ]
    assert [rejection_code(cluster, command) for command in late] == ["conflict"] * len(late)


def test_finished_tasks_are_retained_for_a_day(cluster: Feeder) -> None:
    name = cluster.ok(Submit(Spec(("true",), retries=1), items=("a", "b")))["id"]
    run(cluster, f"{name}.1", exit_code=1)
    run(cluster, f"{name}.1", 2, exit_code=0, result=b"[1]")
    run(cluster, f"{name}.2", exit_code=0)
    cluster.now_ms += KEEP_MS - 1
    assert not cluster.due()
    cluster.now_ms += 1
    settle(cluster)
    assert cluster.machine.tallies["tasks.kept"] == 0
    assert cluster.machine.tallies["state.bytes"] == 0


def test_fresh_result_is_retained_even_above_the_task_limit(
    cluster: Feeder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client that waited for the task is about to fetch the result."""
    monkeypatch.setattr(expiry, "KEEP_TASKS", 100)
    cluster.ok(Submit(TRUE, count=200))
    name = cluster.ok(Submit(TRUE))["id"]
    run(cluster, name, exit_code=0, result=b"[1]")
    settle(cluster)
    assert cluster.ask(Show(name)).result == [1]
    cluster.now_ms += LEAST_MS
    settle(cluster)
    with pytest.raises(NotFound):
        cluster.ask(Show(name))


@pytest.mark.parametrize(
    ("wrong", "sentence"),
    [
        (Submit(Spec(())), "there is no command"),
        (Submit(Spec(("a\0",))), "NUL"),
        (Submit(Spec(("a",), {"A=B": ""})), "has a `=` in it"),
        (Submit(TRUE, count=3, items=("a",)), "not both"),
        (Submit(TRUE, count=3, together=2), "multiple"),
        (Submit(TRUE, after=("7.1",)), "name the whole array"),
        (Submit(TRUE, after=("x",)), "is not a task id"),
        (Show("7.0"), "is not a task id"),
    ],
)
def test_invalid_input_fails_validation_with_a_message(wrong: Any, sentence: str) -> None:
    with pytest.raises(InvalidInput, match=sentence):
        wrong.validate()


@pytest.mark.parametrize("step_rows", [2, 3])
def test_large_array_is_deleted_in_steps(cluster: Feeder, monkeypatch, step_rows: int) -> None:
    old, waiting = (cluster.ok(Submit(TRUE, count=4))["id"] for _ in range(2))
    for number in range(1, 5):
        run(cluster, f"{old}.{number}", exit_code=0, result=b"[1]")
    monkeypatch.setattr("raftos.state.domains.tasks.lifecycle.MAX_BULK", step_rows)
    cluster.now_ms += KEEP_MS
    cluster.do(*cluster.due())
    assert cluster.machine.tallies["tasks.kept"] > 4
    cluster.machine.check()
    settle(cluster)
    assert cluster.machine.tallies["tasks.kept"] == 4
    assert [str(row[0]) for row in cluster.rows()["submissions"]] == [waiting]
    cluster.machine.check()
