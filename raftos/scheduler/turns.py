"""The order in which pending submissions are served: by priority, then by fair share.

A submission's **urgency** is its priority plus one per minute of waiting. Each principal offers its most
urgent submission. The most urgent of all sets the **bar**, which is its priority without the waiting. Among
the offers that reach the bar, the principal with the smallest running share goes first, then the one with the
least recent usage.

For example, an array of priority 50 that has waited for an hour has urgency 110, and sets the bar at 50. It
goes before its owner's newer submissions, but takes turns with another principal's new task of priority 50.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable
from functools import cached_property

from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.queues import DemandKey, Queue
from raftos.scheduler.shares import add_needs

AGEING_MS = 60_000

Head = tuple[int, int]
"""The negated urgency and the id of the first submission of a demand queue."""


class Turns:
    """The order for one round. Call `next`, then `again`, `advance` or `skip` with the result."""

    def __init__(self, cache: SchedulerCache, now_ms: int, keys: Iterable[DemandKey]) -> None:
        self._cache = cache
        self._now_ms = now_ms
        self._orders = {key: cache.demand_queues[key].oldest_first() for key in keys}
        self._held: dict[str, dict[str, int]] = {}
        self._heads: defaultdict[str, list[Head]] = defaultdict(list)
        self._urgent: list[Head] = []
        """A heap of the heads of all principals, including those in `_served`."""
        self._served: set[int] = set()
        self._bar: int | None = None
        self._offers: list[tuple[float, float, Head, str]] = []
        self._is_shared = len({key.principal for key in self._orders}) > 1
        for key in self._orders:
            self._push_head(key)

    @property
    def rivals(self) -> int:
        """How many principals compete with the one whose turn it is."""
        return len(self._offers)

    @property
    def has_more(self) -> bool:
        return any(self._heads.values())

    def held(self, principal: str) -> dict[str, int]:
        """A principal's resources, including those that were charged in this round."""
        if principal not in self._held:
            self._held[principal] = self._cache.shares[principal].held.copy()
        return self._held[principal]

    def charge(self, queue: Queue, count: int) -> None:
        add_needs(self.held(queue.line.principal), queue.demand, count)

    def next(self) -> Queue | None:
        while self._urgent and self._urgent[0][1] in self._served:
            heapq.heappop(self._urgent)
        if not self._urgent:
            return None
        if (bar := self._cache.queues[self._urgent[0][1]].line.priority) != self._bar:
            self._bar, self._offers = bar, []
            for principal in self._heads:
                self._offer(principal)
        return self._cache.queues[heapq.heappop(self._offers)[2][1]]

    def again(self, queue: Queue) -> None:
        """The submission has more tasks to place, in a later turn."""
        self._offer(queue.line.principal)

    def advance(self, queue: Queue) -> None:
        """The submission has no more tasks to place; the next with the same demand follows."""
        self._served.add(heapq.heappop(self._heads[queue.line.principal])[1])
        self._push_head(queue.line)
        self._offer(queue.line.principal)

    def skip(self, queue: Queue) -> None:
        """The submission does not fit, so the later ones with the same demand do not either."""
        self._orders[queue.line] = iter(())
        self.advance(queue)

    def reaches_bar(self, queue: Queue) -> bool:
        return self._bar is None or self._urgency(queue) >= self._bar

    def _urgency(self, queue: Queue) -> int:
        return queue.line.priority + max(0, self._now_ms - queue.since_ms) // AGEING_MS

    def _push_head(self, key: DemandKey) -> None:
        if (number := next(self._orders[key], None)) is not None:
            head = -self._urgency(self._cache.queues[number]), number
            heapq.heappush(self._heads[key.principal], head)
            heapq.heappush(self._urgent, head)

    def _offer(self, principal: str) -> None:
        heads = self._heads[principal]
        if heads and self._bar is not None and -heads[0][0] >= self._bar:
            usage = self._cache.shares[principal].recent_usage(self._now_ms) if self._is_shared else 0.0
            heapq.heappush(self._offers, (self._running_share(principal), usage, heads[0], principal))

    def _running_share(self, principal: str) -> float:
        """The largest fraction that the principal holds of any resource of the cluster."""
        if not self._is_shared:
            return 0.0
        total = self._capacity
        return max(
            (held / total[name] for name, held in self.held(principal).items() if total[name]), default=0
        )

    @cached_property
    def _capacity(self) -> Counter[str]:
        total: Counter[str] = Counter()
        for node in self._cache.nodes.values():
            for name, amount in node.capacity.items() if node.alive else ():
                total[name] += amount
        return total
