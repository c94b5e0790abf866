"""Plans the next step of a volume's export, import or move. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial

from msgspec.structs import replace

from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.heartbeats import HeartbeatTracker
from raftos.scheduler.services.capacity import Capacity
from raftos.scheduler.services.view import ServiceView
from raftos.state.command import Command
from raftos.state.domains import files
from raftos.state.domains.tasks import RUNNING, STOPPING, Assign, Assignment, task_of
from raftos.state.domains.transfers import AdvanceTransfer, Transfer
from raftos.state.domains.transfers.steps import LOST_AFTER_MS, TIME_LIMIT_MS

RESERVE_MS = 120_000
"""How long the service's room on the new node is waited for."""


def users_of(transfers: Sequence[Transfer], services: Iterable[ServiceView]) -> dict[int, ServiceView]:
    """The service whose volumes each transfer copies, by the transfer's id."""
    users = {volume.name: each for each in services for volume in each.held_volumes} if transfers else {}
    return {
        each.id: users[volume.name]
        for each in transfers
        for volume in reversed(each.volumes)
        if volume.name in users
    }


def plan_transfer(
    transfer: Transfer,
    service: ServiceView | None,
    tracker: HeartbeatTracker,
    capacity: Capacity,
    term: int,
    now_ms: int,
) -> list[Command]:
    cache = tracker.cache
    step = transfer.steps[0]
    age_ms = now_ms - transfer.step_since_ms
    advance = partial(AdvanceTransfer, term, transfer.id, step)
    if step == "clean_up":
        temporary = [files.Remove(transfer.path, recursive=True), files.Purge(transfer.path)]
        return [*(temporary if transfer.kind == "move" else ()), advance()]
    if step == "restored":
        return [advance("the cluster was restored")]
    names = [transfer.node, *([transfer.volumes[0].node] if "upload_rest" in transfer.steps else ())]
    for name in names:
        if (
            name not in cache.nodes
            or not cache.nodes[name].is_known
            or tracker.silent_ms(name) >= LOST_AFTER_MS
        ):
            return [advance(f"the node {name} is down")]
    if not all(cache.nodes[name].alive for name in names):
        return []
    node = cache.nodes[transfer.node]
    changes_node = any(each.node != transfer.node for each in transfer.volumes)
    is_closed = node.draining if changes_node else node.is_shutting_down
    hindrance = f"{node.name} is draining" if is_closed else service and service.suspended
    if service and service.instances and hindrance and "stop" in transfer.steps[1:]:
        return [advance(f"{service.record.name} could not start again: {hindrance}")]
    if service and service.record.desired and changes_node:
        obstacle, may_pass = _secure_room(transfer, service, capacity)
        if obstacle:
            error = f"{service.record.name} cannot run on {transfer.node}: it needs {obstacle}"
            return [] if may_pass and age_ms < RESERVE_MS else [advance(error)]
    if age_ms > TIME_LIMIT_MS:
        return [advance(f"the step {step} took more than a day")]
    if step == "stop" and service and service.instances:
        return []
    return _follow_task(transfer, cache, term, now_ms) if transfer.task else [advance()]


def _follow_task(transfer: Transfer, cache: SchedulerCache, term: int, now_ms: int) -> list[Command]:
    node = cache.nodes[transfer.task_node]
    advance = partial(AdvanceTransfer, term, transfer.id, transfer.steps[0])
    if (queue := cache.queues.get(int(transfer.task))) is None:
        return [advance()]
    if not queue.waiting:
        return []
    if node.rests_until_ms > now_ms:
        return [advance(f"{node.name} cannot start tasks: {node.obstacle}")]
    # It needs no resources, and must also run on a node that is draining or reserved.
    return [Assign(term, (Assignment(node.name, (task_of(transfer.task),), start=True),))]


def _secure_room(transfer: Transfer, service: ServiceView, capacity: Capacity) -> tuple[str, bool]:
    """Hold the service's room on its new node. Returns what is lacking, and whether that may pass."""
    demand = replace(service.footprint.demand, where=service.footprint.demand.where | {"node": transfer.node})
    footprint = replace(service.footprint, demand=demand)
    nodes = [each for each in capacity.eligible(footprint) if capacity.has_room(each, footprint)]
    if not nodes:
        return capacity.obstacle(footprint), False
    if "reserve" in transfer.steps[1:]:
        return "", True
    old = next((each for each in service.instances if each.task_state in {RUNNING, STOPPING}), None)
    obstacle = capacity.secure(service, nodes, -transfer.id, old)
    return obstacle if transfer.steps[0] == "reserve" else "", True
