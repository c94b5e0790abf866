"""The tentative assignments of one round, and the choice of a node for a task.

A task reserves its resources until it ends. Among the nodes where it fits, it goes to the one whose scarcest
resource is least used, then to the least loaded. A requeued task avoids its previous nodes if it fits on
another, and may wait for one (`failures.py`).
A task with secrets or credentials goes to a node with private uids if one has room. The tasks of a
group (`together`) are placed atomically.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from functools import cached_property
from itertools import chain, groupby, islice

from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.failures import MAX_SKIPPED
from raftos.scheduler.fit import Room
from raftos.scheduler.index import Page
from raftos.scheduler.nodes import Ranked, can_take
from raftos.scheduler.queues import Queue
from raftos.scheduler.reservations import Reservations
from raftos.scheduler.shares import Holdings, add_needs
from raftos.state.domains.agents import PRIVATE_UIDS
from raftos.state.domains.tasks import NUMBER_BITS, Assignment, Demand
from raftos.state.domains.tasks.assign_new import NewTask

WAITS = ""
"""Returned instead of a node name when the task fits only on nodes that it avoids."""


class Draft:
    """It is kept apart from the cache, so a plan that is rejected or lost leaves no trace."""

    def __init__(self, cache: SchedulerCache, now_ms: int, in_flight: Iterable[Assignment] = ()) -> None:
        self.cache = cache
        self.now_ms = now_ms
        self.rooms = {node.name: node.room for node in cache.fleet.nodes if node.rests_until_ms <= now_ms}
        self.changed: dict[str, Room] = {}
        """The rooms that have changed since the caller cleared this."""
        self.held = Holdings(cache.shares)
        self.withheld: defaultdict[str, set[str]] = defaultdict(set)
        """For each principal, the resources whose limit is kept free for one of its large tasks."""
        self.starting: set[str] = set()
        """The nodes with a new task that must pick its ports, or get its room, before it may start."""
        self.with_short: set[str] = set()
        """The nodes with a new short task."""
        self.borrowers: set[int] = set()
        self.count = self.visits = 0
        """How many tasks were placed, and how many nodes were considered for them."""
        self._ranking = cache.ranking.copy()
        self._ranks: dict[str, int] = {}
        self._free: dict[str, dict[str, int]] = {}
        self.reserved = Reservations(cache, now_ms, self._free)
        self._placed: defaultdict[tuple[str, bool], list[int]] = defaultdict(list)
        self._taken: defaultdict[int, set[int]] = defaultdict(set)
        """For each submission, the pending tasks that this or an earlier round has assigned."""
        self._exhausted: defaultdict[Page, int] = defaultdict(int)
        for given in in_flight:
            for number, tasks in groupby(given.tasks, lambda task: task >> NUMBER_BITS):
                queue = cache.queues.get(number)
                if queue and (pending := [task for task in tasks if task in queue.waiting]):
                    self._occupy(given.node, queue, len(pending))
                    self._take(given.node, queue, pending)

    def assignments(self) -> list[Assignment]:
        return [Assignment(node, tuple(tasks), start) for (node, start), tasks in self._placed.items()]

    # What is left to place

    def open_rows(self, page: Page) -> int:
        """The rows that have tasks left, and may fit on some node."""
        rows = (
            self.cache.fleet.possible.candidates(page) if self.cache.shares[page.principal].has_grant else 0
        )
        return rows ^ rows & self._exhausted[page]

    def allowed(self, page: Page, rows: int) -> int:
        """Those of the rows that their owner's limits allow."""
        share = self.cache.shares[page.principal]
        if not share.limits:
            return rows
        withheld = dict.fromkeys(self.withheld[page.principal], 0)
        return page.allowed(rows, share.left(self.held[page.principal]) | withheld)

    def placeable(self, queue: Queue) -> int:
        """How many more tasks of a submission may be placed in this round."""
        return max(0, min(queue.placeable() - len(self.taken(queue)), self._allowance(queue)))

    def taken(self, queue: Queue) -> set[int]:
        return self._taken[queue.number]

    def waiting(self, queue: Queue) -> Iterator[int]:
        taken = self.taken(queue)
        first = (task for task in queue.requeued if task in queue.waiting)
        rest = (task for task in queue.waiting if task not in queue.requeued)
        return (
            task for task in (chain(first, rest) if queue.requeued else queue.waiting) if task not in taken
        )

    @cached_property
    def pending(self) -> int:
        """About how many tasks wait for capacity."""
        possible = self.cache.fleet.possible.candidates
        return sum(page.tasks - (page.rows ^ possible(page)).bit_count() for page in self.cache.ready.pages())

    @cached_property
    def unplaced(self) -> int:
        """About how many of those had no node when this was first read."""
        return self.pending - sum(map(len, self._taken.values()))

    def _allowance(self, queue: Queue) -> int:
        if any(map(queue.demand.needs.get, self.withheld.get(queue.principal, ()))):
            return 0
        return self.cache.shares[queue.principal].allowance(queue.demand, self.held[queue.principal])

    # Choosing nodes

    def place(self, queue: Queue, count: int) -> bool:
        """Place up to `count` tasks of a submission, in whole groups; return whether capacity ran out."""
        goal = self.count + count
        is_short = False
        place = self._place_groups if queue.has_groups else self._place_shares
        for is_private in (True, False) if queue.is_sensitive else (False,):
            aside: list[Ranked] = []
            is_short = place(queue, goal, aside, is_private=is_private)
            for entry in aside:
                heapq.heappush(self._ranking, entry)
        return is_short

    def place_new(self, task: NewTask) -> str | None:
        queue = Queue(0, task.demand, task.principal, self.now_ms, waits=False)
        aside: list[Ranked] = []
        if name := self._node_for(queue, 0, aside, is_private=False) if self._allowance(queue) else None:
            self.charge_new(task, name)
        for entry in aside:
            heapq.heappush(self._ranking, entry)
        return name

    def charge_new(self, task: NewTask, node: str) -> None:
        self.use(node, task.demand, 1)
        add_needs(self.held[task.principal], task.demand, 1)

    def _place_shares(self, queue: Queue, goal: int, aside: list[Ranked], *, is_private: bool) -> bool:
        """Fill each chosen node up to the cluster's average number of tasks per node, as far as they fit.

        Assigning a batch to one node needs fewer messages to agents than spreading tasks one by one.
        """
        cache = self.cache
        has_failures = queue.number in cache.failures
        skips = MAX_SKIPPED if has_failures else 0
        tasks = list(islice(self.waiting(queue), goal - self.count + skips))
        while tasks and self.count < goal:
            name = self._node_for(queue, tasks[0], aside, is_private=is_private)
            if name == WAITS and skips:
                skips -= 1
                del tasks[0]
                continue
            if not name:
                return name is None
            given = tasks[:1]
            if len(tasks) > 1:
                share = (self.pending + len(cache.places)) // len(self.rooms) - len(cache.nodes[name].tasks)
                batch = tasks[: max(1, min(share, self.rooms[name].count(queue), goal - self.count))]
                # Tasks that should avoid the nodes of their earlier attempts are placed one by one.
                has_retry = has_failures and any(map(cache.failures.retry_of, batch))
                given = batch if cache.avoid.keys().isdisjoint(batch) and not has_retry else given
            self.assign(name, queue, given)
            del tasks[: len(given)]
        return False

    def _place_groups(self, queue: Queue, goal: int, aside: list[Ranked], *, is_private: bool) -> bool:
        for tasks in queue.groups(self.taken(queue)):
            if self.count + len(tasks) > goal:
                break
            chosen: list[str] = []
            for task in tasks:
                if not (name := self._node_for(queue, task, aside, is_private=is_private)):
                    for given in chosen:
                        self._occupy(given, queue, -1)
                    return True
                self._occupy(name, queue, 1)
                chosen.append(name)
            for task, name in zip(tasks, chosen, strict=True):
                self._record(name, queue, [task])
        return False

    def _node_for(self, queue: Queue, task: int, aside: list[Ranked], *, is_private: bool) -> str | None:
        """Return the best node on which the task fits, `WAITS`, or None if it fits nowhere.

        Unsuitable nodes are moved to `aside`, since no other task of the submission fits there either.
        """
        cache = self.cache
        last = cache.avoid.get(task)
        failed: Container[str] = ()
        closed: Container[str] = ()
        tried: Container[str] = ()
        if cache.failures and (retry := cache.failures.retry_of(task)):
            failed = retry.failed_on
            tried = retry.tried
            closed = cache.failures.closed_to(task, cache.fleet, self.now_ms)
        avoided: list[Ranked] = []
        found = None
        while self._ranking and found is None:
            entry = heapq.heappop(self._ranking)
            name = entry.name
            room = self.rooms.get(entry.name)
            if room is None or entry.rank != self._ranks.get(name, self.cache.nodes[name].rank):
                continue
            self.visits += 1
            if not room.count(queue) or (is_private and room.labels.get(PRIVATE_UIDS) != "yes"):
                aside.append(entry)
            elif name == last or name in tried or name in closed:
                avoided.append(entry)
            else:
                found = name
        if avoided and found is None:
            usable = (
                each.name for each in avoided if each.name not in closed and self._may_reuse(each.name, queue)
            )
            found = min(usable, key=lambda name: (name in failed, name == last), default=WAITS)
        for entry in avoided:
            heapq.heappush(self._ranking, entry)
        return found

    def _may_reuse(self, name: str, queue: Queue) -> bool:
        """Not if the node is failing to start tasks, and another could run this one later."""
        others = (node for node in self.cache.fleet.nodes if node.name != name and not node.failed_starts)
        return not (
            self.cache.nodes[name].failed_starts and any(can_take(node, queue.demand) for node in others)
        )

    # Accounting

    def assign(self, name: str, queue: Queue, tasks: list[int]) -> None:
        self._occupy(name, queue, len(tasks))
        self._record(name, queue, tasks)

    def reserve(self, queue: Queue, size: int) -> list[str]:
        """Reserve nodes for one task or group; return their names, or none if there are too few."""
        names = self.reserved.reserve(queue, size)
        self.rooms |= {
            name: self.reserved.limit(name, self.rooms[name]) for name in names if name in self.rooms
        }
        if self.cache.shares[queue.principal].limits and any(self.reserved[n].may_start_early for n in names):
            # Otherwise its owner's other tasks could fill the limit, which would end the reservation.
            add_needs(self.held[queue.principal], queue.demand, size)
        return names

    def keep_room(self, name: str, queue: Queue, pinned: list[int]) -> None:
        """Account for a task that cannot start yet as if it had, so that no other takes what it needs.

        It may still be placed elsewhere, unless it is `pinned`.
        """
        self.use(name, queue.demand, 1)
        self._take(name, queue, pinned)
        add_needs(self.held[queue.principal], queue.demand, 1 - len(pinned))
        self.starting.add(name)

    def use(self, name: str, demand: Demand, times: int) -> None:
        node = self.cache.nodes[name]
        free = self._free[name] = self._free.get(name, node.free).copy()
        for resource, amount in demand.needs.items():
            if resource in free:
                free[resource] -= amount * times
        if (room := self.rooms.get(name)) is not None:
            room = node.room_with(free, room.slots - times)
            self.rooms[name] = self.changed[name] = self.reserved.limit(name, room)
            # Increment the node's version number, so that its outdated entry in the heap of nodes is skipped.
            rank = self._ranks[name] = self._ranks.get(name, node.rank) + 1
            heapq.heappush(self._ranking, Ranked(node.used(free), node.load, name, rank))

    def _occupy(self, name: str, queue: Queue, count: int) -> None:
        self.reserved.note_assigned(name, queue, count)
        self.use(name, queue.demand, count)

    def _record(self, name: str, queue: Queue, tasks: list[int]) -> None:
        self._placed[name, not queue.demand.ports] += tasks
        self.count += len(tasks)
        if self.reserved.is_borrowed(name, queue):
            self.borrowers.update(tasks)
        self._take(name, queue, tasks)

    def _take(self, name: str, queue: Queue, tasks: list[int]) -> None:
        self.taken(queue).update(tasks)
        add_needs(self.held[queue.principal], queue.demand, len(tasks))
        if queue.demand.ports:
            self.starting.add(name)
        elif queue.number in self.cache.short:
            self.with_short.add(name)
        entry = self.cache.ready.entries.get(queue.number)
        if entry and queue.placeable() <= len(self.taken(queue)):
            self._exhausted[entry.page] |= 1 << entry.row
