"""A limit on the use of one resource, with weighted fair queueing and deadlines.

Principals get equal shares of the resource, and so do the connections of one principal. Each waiting request
has a virtual finish time, and the earliest is admitted first:

    finish = virtual time + cost queued on its connection x waiting connections of its principal

Virtual time advances by each admitted cost, divided among the waiting principals. Say 30 connections each
queue a cost of 500: they finish at 500, 1,000, ... 15,000. A request of cost 1 then finishes at 31 if it has
the same principal, and at 1 otherwise.

A request waits only while it can still be served before its deadline. A rejected request has used nothing.
"""

from __future__ import annotations

import asyncio
import math
import time
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Hashable
from itertools import count
from operator import attrgetter
from typing import Self

from raftos.common.histogram import Histogram
from raftos.errors import RaftosError

WAIT_BUCKETS_S = (0.001, 0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)

_order = attrgetter("order")


class Ticket:
    """One request's claim on a resource. `async with` waits for admission, and releases the claim."""

    __slots__ = (
        "_queue", "connection", "cost", "decided", "error", "held_bytes", "is_admitted", "latest_s", "order",
        "principal", "since_s", "timer",
    )  # fmt: skip

    def __init__(self, queue: FairQueue, cost: int) -> None:
        self._queue = queue
        self.cost = cost
        self.since_s = time.monotonic()
        self.is_admitted = False
        self.error: RaftosError | None = None
        self.decided: asyncio.Future[None] | None = None
        """Set while the request waits, as are the remaining fields."""
        self.principal: str
        self.connection: Hashable
        self.order: tuple[float, int]
        self.held_bytes: int
        self.latest_s: float
        self.timer: asyncio.TimerHandle

    async def wait(self) -> None:
        """Wait for admission. Raises the queue's rejection."""
        if self.decided is not None:
            try:
                await self.decided
            except asyncio.CancelledError:
                self.release()
                raise
        if self.error is not None:
            raise self.error

    def release(self) -> None:
        """Leave the queue, or return the resource. Idempotent."""
        self._queue.release(self)

    async def __aenter__(self) -> Self:
        await self.wait()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.release()


class FairQueue:
    """Admits requests while their costs fit into `capacity`. `rejection()` creates the error for others.

    Waiting requests may hold `max_held_bytes` together; beyond that, the last in line is rejected.
    """

    def __init__(
        self, capacity: int, rejection: Callable[[], RaftosError], max_held_bytes: float = math.inf
    ) -> None:
        self.capacity = capacity
        self.in_use = self.rejected = 0
        self.waits = Histogram(WAIT_BUCKETS_S)
        """The queue time of the requests that had to wait."""
        self._rejection = rejection
        self._free_bytes = max_held_bytes
        self._waiting: list[Ticket] = []
        self._queued: dict[str, Counter[Hashable]] = {}
        """The waiting cost, by principal and connection."""
        self._virtual_time = self._service_s = 0.0
        self._arrivals = count()

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def delay_s(self) -> float:
        """How long the request that is admitted next has waited."""
        return time.monotonic() - self._waiting[0].since_s if self._waiting else 0.0

    def request(
        self, principal: str, connection: Hashable, cost: int, deadline: float, held_bytes: int = 0
    ) -> Ticket:
        """Claim a positive `cost`. `connection` is None if this is its connection's only request."""
        ticket = Ticket(self, cost)
        if not self._waiting and self._try_admit(ticket):
            return ticket
        ticket.principal = principal
        ticket.held_bytes = held_bytes
        arrival = next(self._arrivals)
        ticket.connection = (arrival,) if connection is None else connection
        queued = self._queued.setdefault(principal, Counter())
        queued[ticket.connection] += cost
        ticket.order = self._virtual_time + queued[ticket.connection] * len(queued), arrival
        # Leave time to serve the request: if it timed out after admission, its outcome would be unknown.
        left_s = deadline - ticket.since_s
        wait_s = max(0.0, left_s / 4, left_s * 3 / 4 - 2 * self._service_s)
        loop = asyncio.get_running_loop()
        ticket.latest_s = ticket.since_s + wait_s
        ticket.decided = loop.create_future()
        ticket.timer = loop.call_later(wait_s, self._expire, ticket)
        insort(self._waiting, ticket, key=_order)
        self._free_bytes -= held_bytes
        self._admit_waiting()
        while self._free_bytes < 0:
            self._reject(self._waiting[-1])
        return ticket

    def resize(self, capacity: int) -> None:
        self.capacity = capacity
        self._admit_waiting()

    def release(self, ticket: Ticket) -> None:
        if ticket.is_admitted:
            ticket.is_admitted = False
            self.in_use -= ticket.cost
            self._service_s += (time.monotonic() - ticket.since_s - self._service_s) / 8
        elif ticket.decided is not None:
            self._dequeue(ticket)
        self._admit_waiting()

    def _try_admit(self, ticket: Ticket) -> bool:
        # However large a request is, it is admitted eventually, and leaves room for small ones.
        cost = min(ticket.cost, self.capacity - self.capacity // 8)
        if self.in_use + cost > self.capacity:
            return False
        if ticket.decided is not None:
            self._virtual_time += ticket.cost / len(self._queued)
            self._dequeue(ticket)
        ticket.cost = cost
        ticket.is_admitted = True
        self.in_use += cost
        return True

    def _admit_waiting(self) -> None:
        while self._waiting:
            ticket = self._waiting[0]
            if time.monotonic() > ticket.latest_s:  # Its timer is late, because the event loop is busy.
                self._reject(ticket)
            elif not self._try_admit(ticket):
                return

    def _expire(self, ticket: Ticket) -> None:
        self._reject(ticket)
        self._admit_waiting()

    def _reject(self, ticket: Ticket) -> None:
        ticket.error = self._rejection()
        self.rejected += 1
        self._dequeue(ticket)

    def _dequeue(self, ticket: Ticket) -> None:
        del self._waiting[bisect_left(self._waiting, ticket.order, key=_order)]
        self._free_bytes += ticket.held_bytes
        queued = self._queued[ticket.principal]
        queued[ticket.connection] -= ticket.cost
        if not queued[ticket.connection]:
            del queued[ticket.connection]
        if not queued:
            del self._queued[ticket.principal]
        now_s = time.monotonic()
        self.waits.observe(now_s - ticket.since_s)
        ticket.timer.cancel()
        decided = ticket.decided
        ticket.decided = None
        ticket.since_s = now_s
        if decided is not None and not decided.done():
            decided.set_result(None)
