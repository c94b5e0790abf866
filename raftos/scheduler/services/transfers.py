"""Plans the next step of a volume's export, import or move. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial

from msgspec.structs import replace

from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.heartbeats import HeartbeatTracker
from raftos.scheduler.nodes import Node
from raftos.scheduler.services.capacity import Capacity
from raftos.scheduler.services.view import ServiceView
from raftos.state.command import Command
from raftos.state.domains import files
from raftos.state.domains.tasks import RUNNING, STOPPING, Assign, Assignment, task_of
from raftos.state.domains.transfers import RESTORED, AdvanceTransfer, Transfer
from raftos.state.domains.transfers.steps import LOST_AFTER_MS, TIME_LIMIT_MS

RESERVE_MS = 120_000
"""How long a transfer waits for free capacity for its service on the new node."""


def users_of(transfers: Sequence[Transfer], services: Iterable[ServiceView]) -> dict[int, ServiceView]:
    """The service whose volumes each transfer copies, by the transfer's id."""
    if not transfers:
        return {}
    by_volume = {volume.name: service for service in services for volume in service.held_volumes}
    # In reverse, so that a transfer's first volume decides.
    return {
        transfer.id: by_volume[volume.name]
        for transfer in transfers
        for volume in reversed(transfer.volumes)
        if volume.name in by_volume
    }


def plan_transfer(
    transfer: Transfer,
    service: ServiceView | None,
    tracker: HeartbeatTracker,
    capacity: Capacity,
    term: int,
    now_ms: int,
) -> list[Command]:
    """Return the commands that advance a transfer or fail it; none while it has to wait."""
    cache = tracker.cache
    # `steps` has the remaining steps. `advance()` completes the first, and `advance(error)` fails it.
    step = transfer.steps[0]
    age_ms = now_ms - transfer.step_since_ms
    advance = partial(AdvanceTransfer, term, transfer.id, step)
    if step == "clean_up":
        return [*_remove_temporary_files(transfer), advance()]
    if step == "restored":
        return [advance(RESTORED)]
    node_names = _nodes_needed(transfer)
    for name in node_names:
        is_known = name in cache.nodes and cache.nodes[name].is_known
        if not is_known or tracker.heartbeat_age_ms(name) >= LOST_AFTER_MS:
            return [advance(f"the node {name} is down")]
    if not all(cache.nodes[name].alive for name in node_names):
        return []
    node = cache.nodes[transfer.node]
    changes_node = any(volume.node != transfer.node for volume in transfer.volumes)
    obstacle = _restart_obstacle(service, node, changes_node=changes_node)
    if service and obstacle and "stop" in transfer.steps[1:]:
        return [advance(f"{service.record.name} could not start again: {obstacle}")]
    if service and service.record.desired and changes_node:
        obstacle, is_temporary = _secure_capacity(transfer, service, capacity)
        if obstacle:
            error = f"{service.record.name} cannot run on {transfer.node}: it needs {obstacle}"
            should_wait = is_temporary and age_ms < RESERVE_MS
            return [] if should_wait else [advance(error)]
    if age_ms > TIME_LIMIT_MS:
        return [advance(f"the step {step} took more than a day")]
    if step == "stop" and service and service.instances:
        return []
    return _follow_task(transfer, cache, term, now_ms) if transfer.task else [advance()]


def _remove_temporary_files(transfer: Transfer) -> list[Command]:
    """The commands that delete a move's copy. The files of an export or import belong to the user."""
    if transfer.kind != "move":
        return []
    return [files.Remove(transfer.path, recursive=True), files.Purge(transfer.path)]


def _nodes_needed(transfer: Transfer) -> list[str]:
    """The nodes that the remaining steps use."""
    if "upload_rest" in transfer.steps:
        return [transfer.node, transfer.volumes[0].node]
    return [transfer.node]


def _restart_obstacle(service: ServiceView | None, node: Node, *, changes_node: bool) -> str:
    """Why a running service could not start on the node after being stopped; empty if it could."""
    if service is None or not service.instances:
        return ""
    # A service may stay on a drained node that has its volume, but may not move to one.
    is_closed = node.draining if changes_node else node.is_shutting_down
    if is_closed:
        return f"{node.name} is draining"
    return service.suspended


def _follow_task(transfer: Transfer, cache: SchedulerCache, term: int, now_ms: int) -> list[Command]:
    """Assign the task of the current step, and advance the transfer once that task has ended."""
    node = cache.nodes[transfer.task_node]
    advance = partial(AdvanceTransfer, term, transfer.id, transfer.steps[0])
    queue = cache.queues.get(int(transfer.task))
    if queue is None:
        return [advance()]
    if not queue.waiting:
        return []
    if node.backoff_until_ms > now_ms:
        return [advance(f"{node.name} cannot start tasks: {node.start_error}")]
    # It needs no resources, and must also run on a node that is draining or reserved.
    return [Assign(term, (Assignment(node.name, (task_of(transfer.task),), start=True),))]


def _secure_capacity(transfer: Transfer, service: ServiceView, capacity: Capacity) -> tuple[str, bool]:
    """Hold capacity for the service on its new node. Returns what is missing, and whether to wait for it."""
    demand = replace(service.footprint.demand, where=service.footprint.demand.where | {"node": transfer.node})
    footprint = replace(service.footprint, demand=demand)
    nodes = [node for node in capacity.eligible(footprint) if capacity.has_room(node, footprint)]
    if not nodes:
        return capacity.obstacle(footprint), False
    if "reserve" in transfer.steps[1:]:
        return "", True
    started = (instance for instance in service.instances if instance.task_state in {RUNNING, STOPPING})
    old = next(started, None)
    # Holds are keyed by task id, with which a negative key cannot collide.
    obstacle = capacity.secure(service, nodes, -transfer.id, old)
    if transfer.steps[0] == "reserve":
        return obstacle, True
    return "", True  # Later steps only renew the hold.
