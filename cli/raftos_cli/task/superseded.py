"""Warns of tasks that have succeeded, but whose output folders have kept newer results."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.state.domains.tasks.types import TaskDetail
    from raftos_cli.common.base import Invocation


def warn_of_superseded(run: Invocation, client: Client, ended: Iterable[TaskDetail]) -> None:
    """Name each such task among these tasks and arrays."""
    from raftos_cli.task.display import outcome_line

    for work in ended:
        tasks = [work]
        if work.output_to and work.states:
            succeeded = client.tasks.list(submission=work.id, state="succeeded")
            tasks = [*client.tasks.show_many([task.id for task in succeeded if task.reason])]
        for task in tasks:
            if task.output_note == "superseded":
                run.output.warn(outcome_line(task))
