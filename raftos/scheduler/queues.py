"""The pending tasks of one submission in the scheduler cache, and the totals of all."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Container, Iterator
from itertools import chain

import msgspec

from raftos.common.histogram import Histogram
from raftos.state.domains.tasks import MAX_PRIORITY, NUMBER_BITS, Demand, rank_of
from raftos.state.domains.tasks.waits import CAPACITY

AGEING_MS = 60_000
"""Waiting this long raises a submission's priority by one."""
ID_BITS = 63 - NUMBER_BITS
"""The width of a submission's id."""
SHAPE_BITS = 48
"""The width of `Queue.shape`: enough to make collisions unlikely. Each bit costs a bitmap in every page."""
WAIT_BUCKETS_S = (0.01, 0.1, 0.5, 1.0, 5.0, 15.0, 60.0, 300.0, 900.0, 3600.0, 21600.0)


class TaskStats:
    def __init__(self) -> None:
        self.waiting_tasks = 0
        self.sessions = 0
        self.ended: Counter[str] = Counter()
        """Tasks that ended under this leader, by state."""
        self.waits = Histogram(WAIT_BUCKETS_S)


class Queue(msgspec.Struct, gc=False):
    """The pending tasks of one submission, and the number of its assigned tasks."""

    submission: int
    """The submission's id."""
    demand: Demand
    principal: str
    since_ms: int
    waits: bool
    """Whether placing this submission's tasks is paused, as it depends on other submissions or is being
    cancelled.
    """
    is_sensitive: bool = False
    """Whether its tasks get secrets or credentials."""
    limit_ms: float = math.inf
    """The longest that an attempt can run: its time limit and its stop timeout."""
    service: str = ""
    name: str = ""
    retries: int = 0
    has_failure_limit: bool = False
    """Whether it has `max_failures`, which only tasks that have used up their retries can reach."""
    waiting: dict[int, None] = {}
    """Its pending tasks that are not delayed, as an ordered set."""
    requeued: dict[int, None] = {}
    """Preempted tasks, and those of groups that have returned to the queue. They go first."""
    counted: int = 0
    """Its part of the cache's `waiting_tasks`."""
    placed_count: int = 0
    """How many of its tasks are on nodes."""
    explained: str = ""
    """The stored reason why it waits."""
    estimated_ms: float | None = None
    """The estimated task duration, biased upwards; None until a task has ended."""
    blocked: str = ""
    """Why the submission's secrets cannot be delivered now; empty if they can."""
    succeeded_on: dict[str, None] = {}
    """Node names. Unlike a set, this costs the garbage collector nothing."""
    avoidance: str = ""
    """Names the nodes that it avoids after failures, as the end of its reason."""

    @property
    def unready_reason(self) -> str:
        """Its reason while it has no task to place."""
        if self.blocked:
            return self.blocked
        if self.avoidance:
            return CAPACITY + self.avoidance
        return ""

    @property
    def order(self) -> int:
        """A sort key: lower for a more urgent submission, and then for an older one."""
        # All submissions age at the same rate, so the time at which each reaches the top priority orders them
        # permanently. The id, in the low bits, breaks ties.
        top_priority_ms = self.since_ms + self.priority_gap * AGEING_MS
        return (top_priority_ms << ID_BITS) | self.submission

    @property
    def priority_gap(self) -> int:
        """How far its priority is below the highest, so that lower values go first."""
        return MAX_PRIORITY - self.demand.priority

    @property
    def shape(self) -> int:
        """A hash of what decides where its tasks fit: resources, labels, group size and feature level."""
        demand = self.demand
        parts = frozenset(demand.needs.items()), frozenset(demand.where.items()), demand.together or 1
        return hash((*parts, demand.level, *demand.exclude_nodes)) % (1 << SHAPE_BITS)

    def urgency(self, now_ms: int) -> int:
        """Return its priority, raised by the time that it has waited."""
        return self.demand.priority + max(0, now_ms - self.since_ms) // AGEING_MS

    def placeable(self) -> int:
        """How many of the submission's tasks may be placed now."""
        if self.waits or self.blocked:
            return 0
        parallel = self.demand.parallel
        if parallel is None:
            return len(self.waiting)
        return min(len(self.waiting), parallel - self.placed_count)

    @property
    def has_groups(self) -> bool:
        return (self.demand.together or 1) > 1

    def ranks_of(self, task: int) -> range:
        """The tasks of this task's group, or only itself."""
        together = self.demand.together or 1
        first = task - rank_of(task, together)
        return range(first, first + together)

    def next_group(self, taken: Container[int] = ()) -> list[int]:
        """The next tasks that must be placed together; empty if all are taken."""
        return next(self.groups(taken), [])

    def groups(self, taken: Container[int]) -> Iterator[list[int]]:
        """Yield the pending tasks of each group. Add them to `taken` before asking for the next."""
        for task in chain(self.requeued, self.waiting):
            if task in self.waiting and task not in taken:
                yield [peer for peer in self.ranks_of(task) if peer in self.waiting and peer not in taken]
