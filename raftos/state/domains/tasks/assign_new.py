"""Assigns tasks in the log entry that submits them. `scheduler/fast_path.py` plans this."""

from __future__ import annotations

import sqlite3
from typing import Annotated, ClassVar

import msgspec

from raftos.levels import ASSIGN_NEW_SINCE
from raftos.state.command import Command, Rejected, Result, described
from raftos.state.domain import Context
from raftos.state.domains.access import CHANGES, CLUSTER_PRINCIPAL
from raftos.state.domains.agents.domain import find_agent
from raftos.state.domains.tasks.apply import apply_assign
from raftos.state.domains.tasks.lifecycle import StoredSubmission, demand_of
from raftos.state.domains.tasks.queries import submission_of
from raftos.state.domains.tasks.spec import task_of
from raftos.state.domains.tasks.types import Assign, Assignment, Demand, TasksSubmitted, Term
from raftos.state.tally import SCHEDULING

_OUTDATED = Rejected("conflict", "the tasks are not as planned, and stay pending")


class NewTask(msgspec.Struct, frozen=True, array_like=True):
    """All that the choice of a node depends on."""

    principal: str
    demand: Demand


class AssignNew(Command, frozen=True, tag="tasks.assign_new"):
    """Assign and start all tasks that this entry has submitted, or none if the plan is outdated."""

    since: ClassVar[int] = ASSIGN_NEW_SINCE
    internal: ClassVar[bool] = True

    term: Term
    access_changes: Annotated[int, described("The version of the policies that the plan follows.")]
    tasks: Annotated[tuple[tuple[NewTask, str], ...], described("Each task with its node, in order.")]


def new_task(kept: StoredSubmission) -> NewTask | None:
    """Describe a submission of one task that needs nothing but room; None for any other."""
    spec = kept.spec
    if any((kept.array, kept.after, kept.service, kept.session, spec.ports, spec.is_sensitive)):
        return None
    demand = demand_of(kept)
    principal = kept.origin.principal if kept.origin else CLUSTER_PRINCIPAL
    return NewTask(
        principal,
        Demand(
            needs=demand.needs, where=demand.where, level=demand.level, exclude_nodes=demand.exclude_nodes
        ),
    )


def apply_assign_new(db: sqlite3.Connection, command: AssignNew, context: Context) -> Result:
    """Assign and start the tasks that this log entry has submitted, unless the plan is outdated."""
    if context.most.get(SCHEDULING) == 0 or context.counts[CHANGES] != command.access_changes:
        return _OUTDATED
    names = [event.id for _, event in context.events if isinstance(event, TasksSubmitted)]
    if [new_task(submission_of(db, name)) for name in names] != [task for task, _ in command.tasks]:
        return _OUTDATED
    nodes = [node for _, node in command.tasks]
    if not all(
        (agent := find_agent(db, node)) and agent.state == "alive" and not agent.draining for node in nodes
    ):
        return _OUTDATED
    given = (Assignment(node, (task_of(name),), start=True) for name, node in zip(names, nodes, strict=True))
    return apply_assign(db, Assign(command.term, tuple(given)), context)
