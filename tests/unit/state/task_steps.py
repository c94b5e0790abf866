"""Assigns, runs and finishes tasks on one state machine."""

from __future__ import annotations

from typing import Any

from raftos.state.command import Command, Rejected
from raftos.state.domains.tasks import Assign, Assignment, Ending, Finish, Spec, task_of
from tests.unit.state.feeder import Feeder

TRUE = Spec(("true",))


def settle(cluster: Feeder) -> None:
    """Apply due commands until none remain."""
    while due := cluster.due():
        cluster.do(*due)


def assigned(cluster: Feeder, name: str, node: str = "n1", *, start: bool = False) -> None:
    done = cluster.ok(Assign(1, (Assignment(node, (task_of(name),), start),)))
    assert done == {"tasks": [task_of(name)]}


def run(cluster: Feeder, name: str, attempt: int = 1, node: str = "n1", **ending: Any) -> None:
    """Assign and start a task on a node, and finish the attempt with the fields in `ending`."""
    assigned(cluster, name, node, start=True)
    cluster.ok(Finish((Ending(node, task_of(name), attempt, **ending),)))


def rejection_code(cluster: Feeder, command: Command) -> str:
    [result] = cluster.do(command)
    assert isinstance(result, Rejected), result
    return result.code


def finish(cluster, task, attempt, code):
    cluster.ok(Finish((Ending("n1", task_of(task), attempt, code, result=b"1"),)))
    settle(cluster)
