"""Tracks the capacity for service instances on each node during one round of planning.

An instance may go to a node that is busy with ordinary tasks, because those end. It may not go where other
instances hold the resources or a fixed port. An instance is stopped for its successor only once the capacity
that the successor needs in addition is free, and held for it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from itertools import chain

from msgspec.structs import replace

from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.fit import fits
from raftos.scheduler.nodes import Hold, Node, can_take
from raftos.scheduler.services.view import Footprint, Instance, ServiceView
from raftos.state.domains.tasks import NUMBER_BITS, RUNNING, Demand, amount_of


class Capacity:
    def __init__(self, cache: SchedulerCache, services: Iterable[ServiceView]) -> None:
        self._cache = cache
        self._held: defaultdict[str, Counter[str]] = defaultdict(Counter)
        """By node, the resources of all its instances."""
        self._unassigned: defaultdict[str, Counter[str]] = defaultdict(Counter)
        """By node, those of its instances whose tasks are not assigned yet. `Node.free` includes them."""
        self._ports: defaultdict[str, set[int]] = defaultdict(set)
        self._promised: defaultdict[str, list[Footprint]] = defaultdict(list)
        """The holds that no instance accounts for, each with its service's ports."""
        services_with_holds = {hold.service for held in cache.holds.values() for hold in held.values()}
        for service in services:
            if service.record.name in services_with_holds:
                self._count_holds(service)
            if service.instances:
                self._count_instances(service)

    def _count_holds(self, service: ServiceView) -> None:
        """Count a service's holds, except on nodes where one of its instances waits to use them."""
        cache = self._cache
        awaited_nodes = {
            instance.node for instance in service.instances if instance.task not in cache.locations
        }
        for node in cache.holds.keys() - awaited_nodes:
            for hold in cache.holds[node].values():
                if hold.service == service.record.name:
                    self._promised[node].append(replace(service.footprint, demand=hold.demand))

    def _count_instances(self, service: ServiceView) -> None:
        cache = self._cache
        for instance in service.instances:
            queue = cache.queues.get(instance.task >> NUMBER_BITS)
            is_assigned = instance.task in cache.locations
            if queue and not is_assigned and cache.shares[queue.principal].obstacle(queue.demand):
                # Over its owner's limit, it must not keep other services off the node.
                self._ports[instance.node] |= instance.footprint.ports
            else:
                self.take(instance.node, instance.footprint, assigned=is_assigned)

    def take(self, node: str, footprint: Footprint, *, assigned: bool = False) -> None:
        """Count an instance's resources and ports as used on a node."""
        self._held[node].update(footprint.demand.needs)
        self._ports[node] |= footprint.ports
        if not assigned:
            self._unassigned[node].update(footprint.demand.needs)

    def eligible(self, footprint: Footprint) -> list[Node]:
        """The nodes that could run such an instance if they were empty."""
        return [node for node in self._cache.fleet.nodes if can_take(node, footprint.demand)]

    def has_room(self, node: Node, footprint: Footprint, replaces: Instance | None = None) -> bool:
        """Whether an instance fits beside the node's other instances and other services' holds.

        Ordinary tasks do not count, and nor does the instance that it `replaces`.
        """
        ports = self._ports[node.name]
        held = self._held[node.name]
        if replaces and replaces.node == node.name:
            ports = ports - replaces.footprint.ports
            held = held - Counter(replaces.footprint.demand.needs)
        for other in self._promised[node.name]:
            if other.service != footprint.service:
                ports = ports | other.ports
                held = held + Counter(other.demand.needs)
        return footprint.ports.isdisjoint(ports) and _fits(footprint, node.capacity, held)

    def secure(self, service: ServiceView, nodes: list[Node], key: int, old: Instance | None) -> str:
        """Hold what the successor of `old` needs in addition, on the best of these nodes, for one round.

        Returns what it waits for; empty if it can start as soon as `old` has ended.
        """
        demand = service.footprint.demand
        returned = Counter(old.footprint.demand.needs if old else {})
        share = self._cache.shares[service.record.origin.principal]
        if share.exceeded(demand, Counter(share.held) - returned):
            return share.obstacle(demand)

        def extra(node: Node) -> Counter[str]:
            is_same_node = old is not None and old.node == node.name
            reused = returned if is_same_node else Counter()
            return Counter(demand.needs) - reused

        def missing(node: Node) -> dict[str, int]:
            free = self._free_for(node, service)
            return {name: amount - free[name] for name, amount in extra(node).items() if amount > free[name]}

        def rank(node: Node) -> tuple[float, bool, float, str]:
            shortfalls = (amount / demand.needs[name] for name, amount in missing(node).items())
            changes_node = old is None or old.node != node.name
            return max(shortfalls, default=0), changes_node, self.cpu_share(node), node.name

        node = min(nodes, key=rank)
        needs = extra(node)
        # This comes first, because the new hold reduces what is free.
        awaited = " and ".join(amount_of(name, needs[name]) for name in sorted(missing(node)))
        hold = Hold(service.record.name, Demand(needs=needs), service.record.origin.principal)
        self._cache.add_hold(node.name, key, hold)
        if not awaited:
            return ""
        return f"{awaited} to become free on {node.name}, which is busy with tasks"

    def _free_for(self, node: Node, service: ServiceView) -> Counter[str]:
        """What is neither used nor promised, except to the service's instances that have not started."""
        cache = self._cache
        free = Counter(node.free)
        free.subtract(self._unassigned[node.name])
        for instance in service.instances:
            if instance.node == node.name and instance.task_state < RUNNING:
                free.update(instance.footprint.demand.needs)
        for hold in cache.holds.get(node.name, {}).values():
            free.subtract(hold.demand.needs)
        # Assignments in flight are not yet subtracted from `node.free`.
        for submission, node_name in chain.from_iterable(cache.placing_new.values()):
            if node_name == node.name:
                free.subtract(submission.demand.needs)
        for assignment in chain.from_iterable(cache.placing.values()):
            if assignment.node != node.name:
                continue
            for task in assignment.tasks:
                queue = cache.queues.get(task >> NUMBER_BITS)
                if queue and task not in cache.locations:
                    free.subtract(queue.demand.needs)
        return free

    def can_start_now(self, node: Node, service: ServiceView, now_ms: int) -> bool:
        """Whether the node has the resources now, apart from those held for other services."""
        taken = self._unassigned[node.name]
        holds = self._cache.holds.get(node.name, {}).values()
        for hold in holds:
            if hold.service != service.record.name:
                taken = taken + Counter(hold.demand.needs)
            elif fits(hold.demand.needs, service.footprint.demand):
                return node.backoff_until_ms <= now_ms
        # A hold takes precedence over a reservation for a waiting task.
        reservation = None if holds else self._cache.placement.reservations.get(node.name)
        if reservation and reservation.submission in self._cache.placement.reserving:
            return False
        return node.backoff_until_ms <= now_ms and _fits(service.footprint, node.free, taken)

    def fits_by_preemption(self, node: Node, footprint: Footprint) -> bool:
        """Whether an instance would fit if the node's preemptible tasks were stopped."""
        free = Counter(node.free)
        for task in self._cache.preemption.candidates.keys() & node.tasks:
            free.update(self._cache.queues[task >> NUMBER_BITS].demand.needs)
        return _fits(footprint, free, self._unassigned[node.name])

    def cpu_share(self, node: Node) -> float:
        """The fraction of the node's CPU that instances reserve."""
        return self._held[node.name]["cpu"] / (node.capacity.get("cpu") or 1)

    def obstacle(self, footprint: Footprint) -> str:
        """Describe the resources that an instance is waiting for when it fits on no node."""
        obstacle = self._cache.fleet.obstacle(footprint.demand)
        if obstacle:
            return obstacle
        if not footprint.ports:
            return "a node with room for another instance"
        ports = ", ".join(map(str, sorted(footprint.ports)))
        return f"a node with room for another instance and port {ports} free"


def _fits(footprint: Footprint, amounts: dict[str, int], taken: Counter[str]) -> bool:
    return all(amounts.get(name, 0) - taken[name] >= need for name, need in footprint.demand.needs.items())
