"""The order in which pending submissions are served: by priority, then by fair share.

A submission's **urgency** is its priority plus one per minute of waiting. Each principal offers its most
urgent submission that can be served. The most urgent of all sets the **minimum urgency**, which is its
priority without the waiting. Among the offers that reach it, the principal with the smallest running share
goes first, then the one with the least recent usage.

For example, an array of priority 50 that has waited for an hour has urgency 110, and sets the minimum at 50.
It goes before its owner's newer submissions, but takes turns with another owner's new task of priority 50.
"""

from __future__ import annotations

import heapq
from bisect import insort
from collections import defaultdict
from collections.abc import Callable, Iterable

from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.index import Entry, Page
from raftos.scheduler.queues import Queue
from raftos.scheduler.shares import Holdings


class Turns:
    """The order of turns in one round.

    A page's **head** is its most urgent entry that can be served. `head_of` finds it, which takes a search.
    So the order is kept by estimates, starting with `heads`, which may be too urgent but never the opposite.
    An estimate is checked only when it comes first.
    """

    def __init__(
        self,
        cache: SchedulerCache,
        now_ms: int,
        held: Holdings,
        heads: Iterable[Entry | None],
        head_of: Callable[[Page], Entry | None],
    ) -> None:
        self._cache = cache
        self._now_ms = now_ms
        self._held = held
        self._head_of = head_of
        self._heads: defaultdict[str, list[tuple[int, Entry]]] = defaultdict(list)
        """For each principal, a heap of its pages' estimated heads, by `Queue.order`."""
        for entry in filter(None, heads):
            heapq.heappush(self._heads[entry.queue.principal], (entry.queue.order, entry))
        self._by_urgency = sorted((heap[0][0], principal) for principal, heap in self._heads.items())
        self._ranks = {principal: self._rank(principal) for principal in self._heads}
        self._by_share = sorted(self._ranks.values())
        self._min_urgency = 0

    @property
    def rivals(self) -> int:
        """How many principals may compete with the one whose turn it is."""
        return len(self._ranks) - 1

    def next(self) -> Entry | None:
        """The submission whose turn it is. It remains so until `head_of` or its owner's share changes."""
        most_urgent = self._most_urgent()
        if most_urgent is None:
            self._min_urgency = 0
            return None
        self._min_urgency = most_urgent.queue.demand.priority
        position = 0
        while True:
            share, usage, order, principal = self._by_share[position]
            heap = self._heads[principal]
            if heap and not self.is_urgent_enough(heap[0][1].queue):
                position += 1
                continue
            offer = most_urgent if principal == most_urgent.queue.principal else self._next_of(principal)
            if offer is None:
                self._move(principal, None)
            elif offer.queue.order <= order:
                return offer
            else:  # The estimate was too urgent. Correct it, and look at this position again.
                self._move(principal, (share, usage, offer.queue.order, principal))

    def update_share(self, principal: str) -> None:
        """Move a principal to its new position, after it was given more tasks."""
        if len(self._ranks) > 1 and self._heads.get(principal):
            self._move(principal, self._rank(principal))

    def is_urgent_enough(self, queue: Queue) -> bool:
        """Return whether a submission reaches the minimum urgency that the last call of `next` set."""
        return queue.urgency(self._now_ms) >= self._min_urgency

    def _move(self, principal: str, rank: tuple[float, float, int, str] | None) -> None:
        """Give a principal a new position in the order by share, or with None remove it."""
        self._by_share.remove(self._ranks.pop(principal))
        if rank is not None:
            self._ranks[principal] = rank
            insort(self._by_share, rank)

    def _most_urgent(self) -> Entry | None:
        """Return the most urgent submission of any principal that can be served."""
        while self._by_urgency:
            _, principal = heapq.heappop(self._by_urgency)
            offer = self._next_of(principal)
            if offer is not None:
                heapq.heappush(self._by_urgency, (offer.queue.order, principal))
                if self._by_urgency[0][1] == principal:
                    return offer
        return None

    def _next_of(self, principal: str) -> Entry | None:
        """Return a principal's most urgent submission that can be served."""
        heap = self._heads[principal]
        while heap:
            _, estimate = heapq.heappop(heap)
            head = self._head_of(estimate.page)
            if head is not None:
                heapq.heappush(heap, (head.queue.order, head))
                if heap[0][1] is head:  # It is still first after the correction.
                    return head
        return None

    def _rank(self, principal: str) -> tuple[float, float, int, str]:
        """Return a principal's sort key: its running share, its recent usage, and its first submission."""
        share = self._cache.fleet.share(self._held[principal])
        usage = self._cache.shares[principal].recent_usage(self._now_ms)
        order, _ = self._heads[principal][0]
        return share, usage, order, principal
