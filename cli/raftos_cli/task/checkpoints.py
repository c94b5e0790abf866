"""Repeats the launcher's warning about an undeclared checkpoint, for commands that do not show its log."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftos.errors import RaftosError
from raftos.launcher.layout import NOT_KEPT

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.state.domains.tasks.types import TaskDetail
    from raftos_cli.common.base import Invocation


def warn_if_undeclared(run: Invocation, client: Client, task: str) -> None:
    """Warn if this task has left files in `$RAFTOS_CHECKPOINT` that are not kept."""
    with suppress(RaftosError):  # The work's outcome stands, also if there is no such task.
        checkpoint = client.jobs.checkpoint(task)
        if checkpoint and checkpoint.is_undeclared:
            run.output.warn(f"job {task.partition('.')[0]}: {NOT_KEPT}")


def warn_of_checkpoints(run: Invocation, client: Client, ended: list[TaskDetail]) -> None:
    """Check each job among these tasks. An array's first task stands for the others."""
    for task in ended:
        if task.job:
            warn_if_undeclared(run, client, f"{task.id}.1" if task.states else task.id)
