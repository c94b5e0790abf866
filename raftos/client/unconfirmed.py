"""Finds the stops and deletions that a node has not confirmed.

The cluster does not wait for a node that is down: it ends the node's tasks in its own records, and the node
kills them when it returns. Only a lease stops a task sooner, and of a service's instances only a singleton
has one. So an instance that was lost since its node last went down may still run.

The instances of a node that was removed are taken to be gone. A lost instance is found for as long as its
task is stored.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from typing import Literal

import msgspec

from raftos.client.core import Core
from raftos.rpc.cluster import MEMBERS, ShowMembers
from raftos.state.command import MAX_ROWS
from raftos.state.domains.agents import Agent, Agents, list_all
from raftos.state.domains.services import ListLostInstances, LostInstances
from raftos.state.domains.tasks import List, Page, Task
from raftos.state.domains.volumes import ListVolumes, Volume, Volumes

UnconfirmedKind = Literal["task", "instance", "volume"]
MAX_NAMED = 10
"""The items of one node that a warning names."""


class Unconfirmed(msgspec.Struct, frozen=True, kw_only=True):
    """A task or instance that may still run on `node`, or a removed volume whose data may still be there.

    `name` is that of the task, the instance's service or the volume. A volume has no `task`.
    """

    kind: UnconfirmedKind
    name: str
    task: str | None
    owner: str
    node: str
    node_state: Literal["alive", "down", "removed"]

    def __str__(self) -> str:
        if self.kind == "volume":
            return f"the data of the volume {self.name} may remain"
        if self.kind == "instance":
            return f"instance {self.task} of {self.name} may still run"
        return f"task {self.task} may still run"

    def is_part_of(self, ids: Collection[str]) -> bool:
        """Whether its task, or the array of that task, is among `ids`."""
        return self.task is not None and _is_among(self.task, ids)


def warnings_of(items: Iterable[Unconfirmed]) -> list[str]:
    """Return one warning for each node, which names its items."""
    by_node = defaultdict[str, list[Unconfirmed]](list)
    for item in items:
        by_node[item.node].append(item)
    warnings = []
    for node, own in sorted(by_node.items()):
        named = ", ".join(map(str, own[:MAX_NAMED]))
        more = f", and {len(own) - MAX_NAMED} more" if len(own) > MAX_NAMED else ""
        warnings.append(f"{node} is {own[0].node_state}, and has not confirmed this: {named}{more}")
    return warnings


async def find(
    core: Core, kind: UnconfirmedKind | None, *, stopped: Collection[str] = (), deleted: Sequence[Volume] = ()
) -> list[Unconfirmed]:
    """Return the unconfirmed items of one kind, or of all, as `machines.unconfirmed` describes."""
    nodes = await _nodes(core)
    down_since_ms = {name: node.since_ms for name, node in nodes.items() if node.state == "down"}
    tasks: dict[str, Task] = {}
    if kind != "volume" and (down_since_ms or stopped):
        async for task in _tasks(core, List(state="running", limit=MAX_ROWS)):
            if task.node in down_since_ms or _is_among(task.id, stopped):
                tasks[task.id] = task
    if kind in {None, "instance"} and down_since_ms:  # Second, so that one that is lost meanwhile is found.
        for task in await _lost_instances(core, down_since_ms):
            tasks[task.id] = task
    volumes = {volume.directory: volume for volume in deleted if volume.node and volume.node not in nodes}
    if kind in {None, "volume"}:
        listed = (await core.query(ListVolumes(), Volumes)).items
        volumes |= {volume.directory: volume for volume in listed if volume.state == "removing"}
    subjects: list[Task | Volume] = [*tasks.values(), *volumes.values()]
    found = [_item_of(subject, nodes) for subject in subjects]
    return [item for item in found if kind in {None, item.kind}]


def _item_of(subject: Task | Volume, nodes: Mapping[str, Agent]) -> Unconfirmed:
    kind: UnconfirmedKind = "volume"
    task = None
    if isinstance(subject, Task):
        kind = "instance" if subject.kind == "service" else "task"
        task = subject.id
    node = subject.node or ""
    return Unconfirmed(
        kind=kind,
        name=subject.name,
        task=task,
        owner=subject.owner,
        node=node,
        node_state=nodes[node].state if node in nodes else "removed",
    )


async def _lost_instances(core: Core, down_since_ms: Mapping[str, int]) -> list[Task]:
    """Return the instances that may still run on these nodes, of any owner."""
    found = (await core.query(ListLostInstances(), LostInstances)).items
    return [task for task in found if task.node in down_since_ms]


async def _nodes(core: Core) -> dict[str, Agent]:
    """Return the nodes by name, without removed members, which stay registered while they have tasks."""
    nodes = await list_all(lambda page: core.query(page, Agents))
    down_members = {node.id for node in nodes if node.endpoint and node.state == "down"}
    removed = set[str]()
    if down_members:
        current = await core.ask(MEMBERS, ShowMembers())
        removed = down_members - {member.id for member in current.items}
    return {node.name: node for node in nodes if node.id not in removed}


async def _tasks(core: Core, query: List) -> AsyncIterator[Task]:
    """Yield the tasks of all pages. `client.tasks` cannot be used here, because it imports `machines`."""
    while True:
        page = await core.query(query, Page)
        for task in page.items:
            yield task
        if page.cursor is None:
            return
        query = msgspec.structs.replace(query, cursor=page.cursor)


def _is_among(task: str, ids: Collection[str]) -> bool:
    submission, _, _ = task.partition(".")
    return task in ids or submission in ids
