"""Explains why submissions are pending: no node fits, their owner is at a limit, or others go first."""

from __future__ import annotations

import math
import time
from collections import Counter, deque
from collections.abc import Iterator
from itertools import chain, islice

from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.index import Entry, Page
from raftos.scheduler.nodes import Reservation
from raftos.scheduler.queues import Queue
from raftos.scheduler.search import Budget
from raftos.scheduler.shares import Holdings, add_needs
from raftos.scheduler.turns import Turns
from raftos.state.domains.tasks import NUMBER_BITS, waits

EXPLAIN_AFTER_MS = 1_000
"""A shorter wait gets no reason, because each reason is a write to the log."""
MAX_EXPLAINED = 500
"""How many reasons one pass changes."""
MAX_EQUAL = 100
"""How many equal submissions of a page get their obstacle as a reason."""
MAX_POSITION = 1_000
"""The last position in the queue that is shown."""
MAX_OBSTRUCTED = 1_000
"""How many submissions show a reason that free capacity would not remove."""
EXACT_POSITIONS = 20
"""Later positions are rounded, so that a moving queue writes few of them to the log."""
MIN_BACKFILL_MS = 60_000
"""A shorter gap may not even hold a stop timeout, so no time limit is suggested for it."""
SLICE_STEPS = 250
"""After this many steps of its `Budget`, a pass lets the event loop run."""
REASON_STEPS = 4
"""What one reason costs of that budget."""
MAX_SLICES = 80
"""Placement waits for a pass. The next one does not repeat the searches of one that was cut short."""

Reasons = Iterator[tuple[Queue, str]]


class Explanation:
    """One pass, which collects the changed reasons in `changes`, by submission.

    `common` is a reason that applies to all submissions. The wall clock is `ahead_ms` ahead of cluster time.
    """

    def __init__(self, cache: SchedulerCache, now_ms: int, common: str = "", ahead_ms: int = 0) -> None:
        self._cache = cache
        self._now_ms = now_ms
        self._common = common
        self._ahead_ms = ahead_ms
        self._fleet = cache.fleet
        self._budget = Budget(math.inf)
        self._awaiting_capacity: dict[Page, int] = {}
        """For each page, the rows that wait only for free capacity. All others have an obstacle."""
        self.changes: dict[int, str] = {}
        self.is_final = True
        """Whether another pass would find nothing more, as long as the cache does not change."""

    def slices(self) -> Iterator[int]:
        """Do the pass, and yield the steps of each slice. The cache may follow events between slices."""
        slices_left = MAX_SLICES
        for _ in self._run():
            if self._budget.steps >= SLICE_STEPS:
                yield self._budget.steps
                self._budget.steps = 0
                slices_left -= 1
                if not slices_left:
                    self.is_final = False
                    return
        yield self._budget.steps

    def _run(self) -> Iterator[None]:
        """Find the rows that wait only for capacity, then collect the reasons. Yields to allow a pause."""
        cache = self._cache
        self.is_final = cache.ready.refresh()
        for page in list(cache.ready.pages()):
            share = cache.shares[page.principal]
            rows = 0
            if share.has_grant and not self._common:
                rows = self._fleet.possible.exact(page, self._budget)
            withheld = dict.fromkeys(cache.placement.withheld.get(page.principal, ()), 0)
            self._awaiting_capacity[page] = page.allowed(rows, share.left(share.held) | withheld)
            self._budget.steps += 1
            yield
        seen: set[int] = set()
        for queue, reason in chain(self._not_ready(), self._ready_reasons(), self._outdated(seen)):
            seen.add(queue.submission)
            if reason != queue.explained:
                self.is_final = False
                if self._now_ms - queue.since_ms >= EXPLAIN_AFTER_MS or reason == queue.blocked:
                    self.changes[queue.submission] = reason
            if len(self.changes) == MAX_EXPLAINED:
                return
            self._budget.steps += REASON_STEPS
            yield

    def _not_ready(self) -> Reasons:
        """Explain the submissions that have left the queue, or wait for secrets, in up to half of a pass."""
        cache = self._cache
        queues = [cache.queues[number] for number in islice(cache.unexplained, MAX_EXPLAINED // 2)]
        return ((queue, queue.unready_reason) for queue in queues)

    def _ready_reasons(self) -> Reasons:
        """Yield obstacles and positions alternately, so that neither kind uses up every pass."""
        sources = deque([self._obstacles(), self._positions()])
        while sources:
            source = sources.popleft()
            explained = next(source, None)
            if explained:
                yield explained
                sources.append(source)

    def _outdated(self, seen: set[int]) -> Reasons:
        """Clear the old reasons of the submissions that have fallen too far behind to get a new one."""
        cache = self._cache
        unseen = (number for number in cache.explained if number not in seen)
        for number in list(islice(unseen, MAX_EXPLAINED)):
            if number in cache.explained:  # The cache may have changed since the last slice.
                yield cache.queues[number], ""

    def _obstacles(self) -> Reasons:
        """Explain the submissions that free capacity would not start, taking one from each page in turn."""
        # Each page comes with the rows still to explain: at first, all but those that only wait for capacity.
        pages = deque((page, page.rows & ~rows) for page, rows in self._awaiting_capacity.items())
        node_obstacles = self._fleet.obstacles
        shape_counts = Counter[tuple[Page, int]]()
        count = 0
        if len(node_obstacles) > 2 * MAX_OBSTRUCTED:
            node_obstacles.clear()
        while pages and count < MAX_OBSTRUCTED:
            page, rows = pages.popleft()
            entry = page.first(rows)
            if entry is None:
                continue
            count += 1
            shape_counts[page, entry.shape] += 1
            if shape_counts[page, entry.shape] == MAX_EQUAL:
                rows ^= page.shape.equal(rows, entry.shape)  # Drop all rows with this demand.
            else:
                rows ^= 1 << entry.row  # Drop only this row.
            pages.append((page, rows))
            demand = entry.queue.demand
            if entry.shape not in node_obstacles:
                node_obstacles[entry.shape] = self._fleet.obstacle(demand)
                self._budget.steps += self._fleet.obstacle_steps
            withheld = self._cache.placement.withheld.get(page.principal, ())
            owner_obstacle = self._cache.shares[page.principal].obstacle(demand, withheld)
            yield entry.queue, self._common or node_obstacles[entry.shape] or owner_obstacle

    def _positions(self) -> Reasons:
        """Number the submissions in the order in which each would start its next task if no task ended."""
        cache = self._cache
        rows = self._awaiting_capacity.copy()
        held = Holdings(self._cache.shares)

        def head_of(page: Page) -> Entry | None:
            return page.first(rows[page])

        turns = Turns(cache, self._now_ms, held, map(head_of, rows), head_of)
        reserved = {
            name: reservation
            for name, reservation in cache.placement.reservations.items()
            if reservation.submission in cache.placement.reserving
        }
        by_submission = {reservation.submission: reservation for reservation in reserved.values()}
        for position, entry in enumerate(islice(iter(turns.next, None), MAX_POSITION), 1):
            queue = entry.queue
            # Pretend that its tasks have started: it leaves the queue, and its owner's share grows.
            rows[entry.page] ^= 1 << entry.row
            add_needs(held[queue.principal], queue.demand, entry.tasks)
            turns.update_share(queue.principal)
            position_text = str(position)
            if position > EXACT_POSITIONS:
                rounded = round(position, 1 - len(position_text))  # To one significant digit.
                position_text = f"about {rounded}"
            reason = f"{waits.CAPACITY}; its position in the queue is {position_text}{queue.avoidance}"
            reservation = self._limiting_reservation(entry, reserved) or by_submission.get(queue.submission)
            if reservation:
                reason += self._describe(reservation, queue)
            reason += cache.failures.describe_wait(queue, self._fleet, self._now_ms, self._ahead_ms)
            # An instance with a reason stays on its node, but one that only waits for capacity should move.
            if (queue.submission << NUMBER_BITS) in cache.instances:
                reason = ""
            yield queue, reason

    def _limiting_reservation(self, entry: Entry, reserved: dict[str, Reservation]) -> Reservation | None:
        """Return the reservation that keeps a task or group from starting now; None if none does.

        Work may use a reserved node if it ends before the reservation begins. So this takes the reserved
        nodes that allow the longest time limits, until all its tasks fit. The last one taken sets the limit.
        """
        queue = entry.queue
        others = {name: each for name, each in reserved.items() if each.submission != queue.submission}
        free_slots = {name: self._cache.nodes[name].room.count(queue) for name in others}
        usable = [name for name, slots in free_slots.items() if slots]
        if not usable:
            return None
        unplaced = entry.size
        if unplaced > 1:  # A part of a group may fit on nodes that are not reserved.
            unplaced -= sum(node.room.count(queue) for node in self._fleet.nodes if node.name not in others)
            self._budget.steps += self._fleet.obstacle_steps
        usable.sort(key=lambda name: -others[name].backfill_ms(self._now_ms))
        for name in usable:
            unplaced -= free_slots[name]
            if unplaced <= 0:
                return others[name]
        return None

    def _describe(self, reservation: Reservation, queue: Queue) -> str:
        """Return the part of a reason that says whom nodes are reserved for, and how to backfill them."""
        is_own = reservation.submission == queue.submission
        text = "; nodes are reserved for " + ("it" if is_own else f"task {reservation.submission}")
        if reservation.start_ms < math.inf:
            minute = time.gmtime(math.ceil((reservation.start_ms + self._ahead_ms) / 60_000) * 60)
            text += time.strftime(" until %Y-%m-%d %H:%M UTC at the latest", minute)
        if is_own or queue.service or reservation.backfill_ms(self._now_ms) < MIN_BACKFILL_MS:
            return text
        limit = "of up to 10m" if reservation.may_start_early else "that ends before then"
        return f"{text}, but it could start now with a --time-limit {limit}"
