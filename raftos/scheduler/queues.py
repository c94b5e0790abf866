"""The pending tasks in the scheduler cache, by submission and by demand."""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

import msgspec

from raftos.state.domains.tasks import Demand

Shape = tuple[frozenset[tuple[str, int]], frozenset[tuple[str, str]], int, int]
"""What decides where tasks fit: their resources, labels, group size and feature level."""


class DemandKey(NamedTuple):
    principal: str
    priority: int
    shape: Shape


_shared_key = lru_cache(maxsize=1_024)(DemandKey)
"""A key for each submission would lengthen the pauses of Python's garbage collector."""


def key_of(principal: str, demand: Demand) -> DemandKey:
    needs, where = frozenset(demand.needs.items()), frozenset(demand.where.items())
    return _shared_key(principal, demand.priority, (needs, where, demand.together or 1, demand.level))


class Queue(msgspec.Struct, gc=False):
    """The pending tasks of one submission, and the number of its assigned tasks."""

    number: int
    demand: Demand
    line: DemandKey
    since_ms: int
    waits: bool
    """Whether placing this submission's tasks is paused, as it depends on other submissions or is being
    cancelled.
    """
    is_sensitive: bool = False
    """Whether its tasks get secrets or credentials."""
    limit_ms: float = math.inf
    """The longest that an attempt can run: its time limit and its stop timeout."""
    waiting: dict[int, None] = {}
    under_way: int = 0
    explained: str = ""
    usual_ms: float | None = None
    """The estimated task duration, biased upwards; None until a task has ended."""
    blocked: str = ""
    """Why the submission's secrets cannot be delivered now; empty if they can."""

    def placeable(self) -> int:
        """How many of the submission's tasks may be placed now."""
        if self.waits or self.blocked:
            return 0
        parallel = self.demand.parallel
        return len(self.waiting) if parallel is None else min(len(self.waiting), parallel - self.under_way)


class DemandQueue(msgspec.Struct):
    """One principal's submissions whose tasks have equal requirements, such as CPU and memory.

    `order` is a heap of submission ids, oldest first. A removed id stays in the heap and is skipped.
    """

    key: DemandKey
    members: set[int] = set()
    order: list[int] = []
    known: set[int] = set()
    """The submission ids in the heap `order`, as a set for fast membership tests."""

    def add(self, number: int) -> None:
        self.members.add(number)
        if number not in self.known:
            self.known.add(number)
            heapq.heappush(self.order, number)
        if len(self.order) > 2 * len(self.members) + 16:
            self.order = sorted(self.members)
            self.known = set(self.members)

    def discard(self, number: int) -> None:
        self.members.discard(number)
        while self.order and self.order[0] not in self.members:
            self.known.discard(heapq.heappop(self.order))

    def oldest_first(self) -> Iterator[int]:
        """Yield submission ids, oldest first, reading the heap lazily instead of copying or sorting it."""
        order = self.order
        frontier = [(order[0], 0)] if order else []
        while frontier:
            number, position = heapq.heappop(frontier)
            for child in range(2 * position + 1, min(2 * position + 3, len(order))):
                heapq.heappush(frontier, (order[child], child))
            if number in self.members:
                yield number
