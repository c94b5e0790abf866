"""The events of tasks.

One event can cover many tasks. Watchers filter by an event's first field: the node name for assignments,
starts and stops, and the submission id for all other events.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from raftos.levels import TASKS_SINCE
from raftos.state.command import Event, described


class Demand(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """What a submission's tasks require of a node; the scheduler uses this to choose nodes."""

    priority: int = 50
    needs: dict[str, int] = {}
    where: dict[str, str] = {}
    parallel: int | None = None
    together: int | None = None
    lost_after_ms: int | None = None
    ports: bool = False
    level: int = TASKS_SINCE
    """The lowest feature level (protocol version) that a node must support to run these tasks."""
    secrets: bool = False
    session: bool = False
    pauses: bool = False
    preemptible: bool = False
    exclude_nodes: tuple[str, ...] = ()


class TasksSubmitted(Event, frozen=True, tag="tasks.submitted"):
    """Tasks were added to a submission."""

    id: Annotated[str, described("The submission.")]
    first: Annotated[int, described("The number of the first task.")]
    count: Annotated[int, described("How many tasks were added.")]
    waits: Annotated[bool, described("Whether it waits for dependencies, until `tasks.released`.")]
    demand: Annotated[Demand, described("What the tasks require of a node.")]


class TasksReleased(Event, frozen=True, tag="tasks.released"):
    """All dependencies of a submission have succeeded."""

    id: Annotated[str, described("The submission.")]


class TasksAssigned(Event, frozen=True, tag="tasks.assigned"):
    """Tasks were assigned to a node."""

    node: Annotated[str, described("The node's name.")]
    tasks: Annotated[list[str], described("The tasks' ids.")]
    attempts: Annotated[list[int], described("The attempt number of each task.")]
    started: Annotated[bool, described("Whether the node may run them immediately.")]


class TasksStarted(Event, frozen=True, tag="tasks.started"):
    """A node may start these tasks."""

    node: Annotated[str, described("The node's name.")]
    tasks: Annotated[list[str], described("The tasks' ids.")]


class TasksStopping(Event, frozen=True, tag="tasks.stopping"):
    """A node must stop these tasks. They are cancelled, unless `reason` says what has preempted them."""

    node: Annotated[str, described("The node's name.")]
    tasks: Annotated[list[str], described("The tasks' ids.")]
    reason: Annotated[str | msgspec.UnsetType, described("What has preempted them.")] = msgspec.UNSET
    force: Annotated[bool | msgspec.UnsetType, described("They get no stop timeout.")] = msgspec.UNSET


class TasksReturned(Event, frozen=True, tag="tasks.returned"):
    """Tasks are pending again: their node was lost, they failed and are retried, or they were unassigned."""

    id: Annotated[str, described("The submission.")]
    tasks: Annotated[list[str], described("The tasks' ids.")]
    not_before_ms: Annotated[int, described("The earliest next assignment, in cluster time.")]
    why: Annotated[
        Literal["lost", "failed", "not_started", "recalled", "retried", "preempted"], described("The cause.")
    ]
    demand: Annotated[Demand | None, described("What the tasks require; set only for a user's retry.")] = None
    waits: Annotated[bool | msgspec.UnsetType, described("Set if a retry waits for a dependency.")] = (
        msgspec.UNSET
    )


class TasksEnded(Event, frozen=True, tag="tasks.ended"):
    """Tasks finished."""

    id: Annotated[str, described("The submission.")]
    tasks: Annotated[list[str], described("The tasks' ids.")]
    state: Annotated[Literal["succeeded", "failed", "cancelled"], described("Their final state.")]
    open: Annotated[int, described("The submission's unfinished tasks.")]
