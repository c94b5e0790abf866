"""Finds the instances that may still run on nodes that are down.

Only a lease stops an instance whose node is cut off. So one without a lease may still run although the
cluster has ended its task, until its node returns or is removed.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.state.command import MAX_ROWS
from raftos.state.domains.agents import types as agents
from raftos.state.domains.agents.domain import list_agents
from raftos.state.domains.services.types import ListLostInstances, LostInstances
from raftos.state.domains.tasks import queries
from raftos.state.domains.tasks import types as tasks
from raftos.state.domains.tasks.spec import task_of


def list_lost(db: sqlite3.Connection, _query: ListLostInstances) -> LostInstances:
    down_since_ms = {node.name: node.since_ms for node in _nodes(db) if node.state == "down"}
    if not down_since_ms:
        return LostInstances([])
    running = [task for task in _instances(db, "running") if task.node in down_since_ms]
    ended = [
        task
        for task in (*_instances(db, "failed"), *_instances(db, "cancelled"))
        if task.node in down_since_ms and task.since_ms >= down_since_ms[task.node] and _may_run(db, task)
    ]
    return LostInstances(running + ended)


def _may_run(db: sqlite3.Connection, ended: tasks.Task) -> bool:
    if not queries.ended_without_report(db, task_of(ended.id)):
        return False
    return queries.show(db, tasks.Show(ended.id)).has_service_lease is not True


def _nodes(db: sqlite3.Connection) -> Iterator[agents.Agent]:
    page = list_agents(db, agents.List()).items
    while page:
        yield from page
        page = list_agents(db, agents.List(page[-1].name)).items


def _instances(db: sqlite3.Connection, state: tasks.State) -> Iterator[tasks.Task]:
    cursor = None
    while True:
        page = queries.list_tasks(db, tasks.List(state=state, kind="service", limit=MAX_ROWS, cursor=cursor))
        yield from page.items
        cursor = page.cursor
        if cursor is None:
            return
