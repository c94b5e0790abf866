"""Reserves nodes for a task or group that fits nowhere, and decides which tasks may backfill them.

The time limits of the running tasks give the earliest time at which it is sure to fit. Another task may start
on its nodes if it ends by then, or uses only what will be left over. So that time never moves back.

A task without a limit may end at any moment. So the nodes that are closest to fitting are reserved too, and
accept only short tasks. Once the tasks without a limit are gone, the start is at most `SHORT_MS` away.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import chain, islice, tee
from typing import NamedTuple

from msgspec.structs import replace

from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.fit import Room, count_fitting
from raftos.scheduler.nodes import Node, Reservation
from raftos.scheduler.queues import Queue
from raftos.scheduler.shares import add_needs
from raftos.state.domains.tasks import Demand

SHORT_MS = 11 * 60_000
"""A time limit of ten minutes, and a stop timeout of up to one."""


class _Slot(NamedTuple):
    """The room for a node's `number`-th task of a group."""

    free_ms: float
    shortfall: float
    """What it lacks once the short tasks have ended, as a multiple of the demand."""
    node: str
    number: int


class Reservations(dict[str, Reservation]):
    """The reservations of one round, by node. `free` has the resources of the nodes that it changed."""

    def __init__(self, cache: SchedulerCache, now_ms: int, free: dict[str, dict[str, int]]) -> None:
        super().__init__()
        self._cache, self._now_ms, self._free = cache, now_ms, free
        self._ends: defaultdict[str, Counter[tuple[float, int]]] = defaultdict(Counter)

    def note_assigned(self, node: str, queue: Queue, count: int) -> None:
        if queue.limit_ms < math.inf:
            self._ends[node][self._now_ms + queue.limit_ms, queue.number] += count

    def limit(self, node: str, room: Room) -> Room:
        """What is left of a node's room for backfill, if the node is reserved."""
        if (reservation := self.get(node)) is None:
            return room
        if not reservation.slots:
            return replace(room, limit_ms=SHORT_MS)
        spare = self._free_at(self._cache.nodes[node], reservation.start_ms)
        add_needs(spare, self._cache.queues[reservation.submission].demand, -reservation.slots)
        return replace(room, limit_ms=reservation.start_ms - self._now_ms, spare=spare)

    def reserve(self, queue: Queue, count: int) -> list[str]:
        """Reserve nodes for `count` tasks; return their names, or none if there are too few."""
        by_node = [
            tee(self._slots(node, queue.demand, most))
            for node in self._cache.fleet.nodes
            if node.name not in self and (most := node.emptied.count(queue))
        ]
        earliest = list(islice(heapq.merge(*(slots for slots, _ in by_node)), count))
        if len(earliest) < count:
            return []
        start_ms = earliest[-1].free_ms
        chosen = {each.node: each.number for each in earliest} if start_ms < math.inf else {}
        if start_ms > self._now_ms + SHORT_MS:
            merged = heapq.merge(*(slots for _, slots in by_node), key=lambda each: (each.shortfall, each))
            closest = list(islice(merged, count))
            if any(each.free_ms == math.inf for each in closest):
                chosen |= {each.node: 0 for each in closest}
        self.update({name: Reservation(queue.number, start_ms, number) for name, number in chosen.items()})
        return list(chosen)

    def _slots(self, node: Node, demand: Demand, most: int) -> Iterator[_Slot]:
        free, soon = self._free.get(node.name, node.free).copy(), self._free_at(node, self._now_ms + SHORT_MS)
        ends, free_ms = sorted(self._ends_on(node), reverse=True), float(self._now_ms)
        for number in range(1, most + 1):
            while ends and count_fitting(free, demand) < number:
                (free_ms, submission), count = ends.pop()
                add_needs(free, self._cache.queues[submission].demand, count)
            lacks = (number - soon[name] / amount for name, amount in demand.needs.items() if amount)
            known_ms = max(free_ms, self._now_ms) if count_fitting(free, demand) >= number else math.inf
            yield _Slot(known_ms, max((0.0, *lacks)), node.name, number)

    def _ends_on(self, node: Node) -> Iterator[tuple[tuple[float, int], int]]:
        return chain(node.ends.items(), self._ends[node.name].items() if node.name in self._ends else ())

    def _free_at(self, node: Node, time_ms: float) -> dict[str, int]:
        free = self._free.get(node.name, node.free).copy()
        for (end_ms, submission), count in self._ends_on(node):
            if end_ms <= time_ms:
                add_needs(free, self._cache.queues[submission].demand, count)
        return free
