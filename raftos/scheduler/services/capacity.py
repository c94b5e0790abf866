"""Tracks the room for service instances on each node during one round of planning.

An instance may go to a node that is busy with ordinary tasks, because those end. It may not go where other
instances hold the resources or a fixed port.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable

from raftos.scheduler import placement, waiting
from raftos.scheduler.cache import Node, SchedulerCache
from raftos.scheduler.services.view import Footprint, ServiceView
from raftos.state.domains.tasks import NUMBER_BITS


class Capacity:
    def __init__(self, cache: SchedulerCache, services: Iterable[ServiceView]) -> None:
        self._cache = cache
        self._held: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._unassigned: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._ports: defaultdict[str, set[int]] = defaultdict(set)
        for service in services:
            for instance in service.instances:
                queue, is_assigned = (
                    cache.queues.get(instance.task >> NUMBER_BITS),
                    instance.task in cache.places,
                )
                if queue and not is_assigned and cache.shares[queue.line.principal].obstacle(queue.demand):
                    # Over its owner's limit, it must not keep other services off the node.
                    self._ports[instance.node] |= instance.footprint.ports
                else:
                    self.take(instance.node, instance.footprint, assigned=is_assigned)

    def take(self, node: str, footprint: Footprint, *, assigned: bool = False) -> None:
        self._held[node].update(footprint.demand.needs)
        self._ports[node] |= footprint.ports
        if not assigned:
            self._unassigned[node].update(footprint.demand.needs)

    def eligible(self, footprint: Footprint) -> list[Node]:
        """The nodes that could run such an instance if they were empty."""
        nodes = self._cache.nodes.values()
        return [
            node
            for node in nodes
            if node.alive and not node.draining and placement.can_take(node, footprint.demand)
        ]

    def has_room(self, node: Node, footprint: Footprint) -> bool:
        return footprint.ports.isdisjoint(self._ports[node.name]) and _fits(
            footprint, node.capacity, self._held[node.name]
        )

    def can_start_now(self, node: Node, service: ServiceView, now_ms: int) -> bool:
        """Whether the node has the resources now, apart from those held for other services."""
        taken, holds = self._unassigned[node.name], self._cache.holds.get(node.name, {}).values()
        if any(hold.service == service.record.name for hold in holds):
            return node.rests_until_ms <= now_ms
        for hold in holds:
            taken = taken + Counter(hold.demand.needs)
        return node.rests_until_ms <= now_ms and _fits(service.footprint, node.free, taken)

    def cpu_share(self, node: Node) -> float:
        return self._held[node.name]["cpu"] / (node.capacity.get("cpu") or 1)

    def obstacle(self, footprint: Footprint) -> str:
        """Describe the resources that an instance is waiting for when it fits on no node."""
        ports = f" and port {', '.join(map(str, sorted(footprint.ports)))} free" if footprint.ports else ""
        return (
            waiting.obstacle(self._cache, footprint.demand) or f"a node with room for another instance{ports}"
        )


def _fits(footprint: Footprint, amounts: dict[str, int], taken: Counter[str]) -> bool:
    return all(amounts.get(name, 0) - taken[name] >= need for name, need in footprint.demand.needs.items())
