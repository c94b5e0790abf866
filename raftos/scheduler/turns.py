"""The order in which pending submissions are served: by priority, then by fair share.

A submission's **urgency** is its priority plus one per minute of waiting. Each principal offers its most
urgent submission that can be served. The most urgent of all sets the **bar**, which is its priority without
the waiting. Among the offers that reach the bar, the principal with the smallest running share goes first,
then the one with the least recent usage.

For example, an array of priority 50 that has waited for an hour has urgency 110, and sets the bar at 50. It
goes before its owner's newer submissions, but takes turns with another principal's new task of priority 50.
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
    """The order for one round.

    `head_of` returns the most urgent entry of a page that can be served. It is called only for pages whose
    turn it might be, judging by their last head, and at first by `heads`, which may be more urgent.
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
        """A heap for each principal."""
        for entry in filter(None, heads):
            heapq.heappush(self._heads[entry.queue.principal], (entry.queue.order, entry))
        self._urgent = sorted((heap[0][0], principal) for principal, heap in self._heads.items())
        self._ranks = {principal: self._rank(principal) for principal in self._heads}
        self._by_share = sorted(self._ranks.values())
        self._bar = 0

    @property
    def rivals(self) -> int:
        """How many principals may compete with the one whose turn it is."""
        return len(self._ranks) - 1

    def next(self) -> Entry | None:
        """The submission whose turn it is. It remains so until `head_of` or its owner's share changes."""
        if (urgent := self._most_urgent()) is None:
            self._bar = 0
            return None
        self._bar = urgent.queue.demand.priority
        at = 0
        while True:
            *_, order, principal = self._by_share[at]
            if (heap := self._heads[principal]) and not self.reaches_bar(heap[0][1].queue):
                at += 1
                continue
            offer = urgent if principal == urgent.queue.principal else self._offer(principal)
            if offer is not None and offer.queue.order <= order:
                return offer
            self._move(principal, (*self._by_share[at][:2], offer.queue.order, principal) if offer else None)

    def charged(self, principal: str) -> None:
        """The principal holds more than before."""
        if len(self._ranks) > 1 and self._heads.get(principal):
            self._move(principal, self._rank(principal))

    def reaches_bar(self, queue: Queue) -> bool:
        return queue.urgency(self._now_ms) >= self._bar

    def _move(self, principal: str, rank: tuple[float, float, int, str] | None) -> None:
        self._by_share.remove(self._ranks.pop(principal))
        if rank is not None:
            self._ranks[principal] = rank
            insort(self._by_share, rank)

    def _most_urgent(self) -> Entry | None:
        while self._urgent:
            _, principal = heapq.heappop(self._urgent)
            if (offer := self._offer(principal)) is not None:
                heapq.heappush(self._urgent, (offer.queue.order, principal))
                if self._urgent[0][1] == principal:
                    return offer
        return None

    def _offer(self, principal: str) -> Entry | None:
        heap = self._heads[principal]
        while heap:
            if (head := self._head_of(heapq.heappop(heap)[1].page)) is not None:
                heapq.heappush(heap, (head.queue.order, head))
                if heap[0][1] is head:
                    return head
        return None

    def _rank(self, principal: str) -> tuple[float, float, int, str]:
        share = self._cache.fleet.share(self._held[principal])
        usage = self._cache.shares[principal].recent_usage(self._now_ms)
        return share, usage, self._heads[principal][0][0], principal
