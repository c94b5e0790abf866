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
    """The assignments that one round has planned so far, and the capacity that they leave.

    It is kept apart from the cache, so a plan that is rejected or lost leaves no trace. It starts with the
    assignments that earlier rounds still have `in_flight`.
    """

    def __init__(self, cache: SchedulerCache, now_ms: int, in_flight: Iterable[Assignment] = ()) -> None:
        self.cache = cache
        self.now_ms = now_ms
        self.rooms = {node.name: node.room for node in cache.fleet.nodes if node.backoff_until_ms <= now_ms}
        """What is left on each node that accepts tasks and is not in backoff."""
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
        """The new preemptible tasks on reserved nodes."""
        self.count = 0
        """How many tasks were placed."""
        self.visits = 0
        """How many nodes were considered for them, which counts towards the round's budget."""
        self._ranking = cache.ranking.copy()
        self._versions: dict[str, int] = {}
        """Replaces `Node.version` for the nodes that this draft has changed, as `_free` does `Node.free`."""
        self._free: dict[str, dict[str, int]] = {}
        self.reserved = Reservations(cache, now_ms, self._free)
        self._placed: defaultdict[tuple[str, bool], list[int]] = defaultdict(list)
        """The new tasks, by node and by whether they may start immediately."""
        self._taken: defaultdict[int, set[int]] = defaultdict(set)
        """For each submission, the pending tasks that this or an earlier round has assigned."""
        self._exhausted: defaultdict[Page, int] = defaultdict(int)
        """For each page, the rows with no task left to place."""
        for assignment in in_flight:
            for submission, tasks in groupby(assignment.tasks, lambda task: task >> NUMBER_BITS):
                queue = cache.queues.get(submission)
                if queue is None:
                    continue
                pending = [task for task in tasks if task in queue.waiting]
                if pending:
                    self._occupy(assignment.node, queue, len(pending))
                    self._take(assignment.node, queue, pending)

    def assignments(self) -> list[Assignment]:
        return [Assignment(node, tuple(tasks), start) for (node, start), tasks in self._placed.items()]

    # What is left to place

    def open_rows(self, page: Page) -> int:
        """Return the rows that have tasks left, and may fit on some node."""
        if not self.cache.shares[page.principal].has_grant:
            return 0
        rows = self.cache.fleet.possible.candidates(page)
        exhausted = rows & self._exhausted[page]
        return rows ^ exhausted

    def allowed(self, page: Page, rows: int) -> int:
        """Return those of the rows that their owner's limits allow."""
        share = self.cache.shares[page.principal]
        if not share.limits:
            return rows
        withheld = dict.fromkeys(self.withheld[page.principal], 0)
        return page.allowed(rows, share.left(self.held[page.principal]) | withheld)

    def placeable(self, queue: Queue) -> int:
        """How many more tasks of a submission may be placed in this round."""
        remaining = queue.placeable() - len(self.taken(queue))
        return max(0, min(remaining, self._allowance(queue)))

    def taken(self, queue: Queue) -> set[int]:
        """Return the pending tasks of a submission that already have a node."""
        return self._taken[queue.submission]

    def waiting(self, queue: Queue) -> Iterator[int]:
        """Iterate over the tasks of a submission that still need a node, the requeued ones first."""
        taken = self.taken(queue)
        tasks: Iterable[int] = queue.waiting
        if queue.requeued:
            requeued = (task for task in queue.requeued if task in queue.waiting)
            others = (task for task in queue.waiting if task not in queue.requeued)
            tasks = chain(requeued, others)
        return (task for task in tasks if task not in taken)

    @cached_property
    def pending(self) -> int:
        """About how many tasks wait for capacity."""
        total = 0
        for page in self.cache.ready.pages():
            impossible = page.rows ^ self.cache.fleet.possible.candidates(page)
            total += page.tasks - impossible.bit_count()  # Takes each such row for a single task.
        return total

    @cached_property
    def unplaced(self) -> int:
        """About how many pending tasks had no node when this was first read."""
        return self.pending - sum(map(len, self._taken.values()))

    def _allowance(self, queue: Queue) -> int:
        """Return how many more tasks of a submission its owner's limits allow."""
        if any(map(queue.demand.needs.get, self.withheld.get(queue.principal, ()))):
            return 0
        return self.cache.shares[queue.principal].allowance(queue.demand, self.held[queue.principal])

    # Choosing nodes

    def place(self, queue: Queue, count: int) -> bool:
        """Place up to `count` tasks of a submission, in whole groups; return whether capacity ran out."""
        goal = self.count + count
        is_out_of_room = False
        place = self._place_groups if queue.has_groups else self._place_tasks
        # Tasks with secrets or credentials try the nodes with private uids first, and then all nodes.
        passes = (True, False) if queue.is_sensitive else (False,)
        for is_private in passes:
            unsuitable: list[Ranked] = []
            is_out_of_room = place(queue, goal, unsuitable, is_private=is_private)
            for entry in unsuitable:
                heapq.heappush(self._ranking, entry)
        return is_out_of_room

    def place_new(self, task: NewTask) -> str | None:
        """Choose and charge a node for a task that is not in the cache yet. None if it cannot start."""
        queue = Queue(0, task.demand, task.principal, self.now_ms, waits=False)
        if not self._allowance(queue):
            return None
        unsuitable: list[Ranked] = []
        name = self._node_for(queue, 0, unsuitable, is_private=False)
        if name:
            self.charge_new(task, name)
        for entry in unsuitable:
            heapq.heappush(self._ranking, entry)
        return name

    def charge_new(self, task: NewTask, node: str) -> None:
        self.use(node, task.demand, 1)
        add_needs(self.held[task.principal], task.demand, 1)

    def _place_tasks(self, queue: Queue, goal: int, unsuitable: list[Ranked], *, is_private: bool) -> bool:
        """Place tasks until the draft has `goal` of them; return whether capacity ran out."""
        tasks = self.waiting(queue)
        history = self.cache.failures.get(queue.submission)
        if history and history.urgent:
            # These get a pass of their own, so that those that wait for other nodes block no first attempt.
            retries = (task for task in history.urgent if task not in self.taken(queue))
            if self._place_batches(queue, retries, goal, unsuitable, is_private=is_private):
                return True
            tasks = (task for task in tasks if task not in history.urgent)
        return self._place_batches(queue, tasks, goal, unsuitable, is_private=is_private)

    def _place_batches(
        self,
        queue: Queue,
        candidates: Iterable[int],
        goal: int,
        unsuitable: list[Ranked],
        *,
        is_private: bool,
    ) -> bool:
        """Place `candidates` in order until the draft has `goal` tasks; return whether capacity ran out.

        Each chosen node is filled up to the cluster's average number of tasks per node, as far as they fit.
        Assigning a batch to one node needs fewer messages to agents than spreading tasks one by one.
        """
        cache = self.cache
        has_failures = queue.submission in cache.failures
        skips = MAX_SKIPPED if has_failures else 0
        tasks = list(islice(candidates, goal - self.count + skips))
        while tasks and self.count < goal:
            name = self._node_for(queue, tasks[0], unsuitable, is_private=is_private)
            if name == WAITS and skips:
                skips -= 1
                del tasks[0]
                continue
            if not name:
                return name is None
            chosen = tasks[:1]
            if len(tasks) > 1:
                average = (self.pending + len(cache.locations)) // len(self.rooms)
                below_average = average - len(cache.nodes[name].tasks)
                batch_size = min(below_average, self.rooms[name].count(queue), goal - self.count)
                batch = tasks[: max(1, batch_size)]
                # Tasks that should avoid the nodes of their earlier attempts are placed one by one.
                has_retry = has_failures and any(map(cache.failures.retry_of, batch))
                if cache.previous_node.keys().isdisjoint(batch) and not has_retry:
                    chosen = batch
            self.assign(name, queue, chosen)
            del tasks[: len(chosen)]
        return False

    def _place_groups(self, queue: Queue, goal: int, unsuitable: list[Ranked], *, is_private: bool) -> bool:
        """Place whole groups until the draft has `goal` tasks; return whether capacity ran out."""
        for tasks in queue.groups(self.taken(queue)):
            if self.count + len(tasks) > goal:
                break
            chosen: list[str] = []
            for task in tasks:
                name = self._node_for(queue, task, unsuitable, is_private=is_private)
                if not name:  # A group starts only as a whole, so undo its other tasks.
                    for occupied in chosen:
                        self._occupy(occupied, queue, -1)
                    return True
                self._occupy(name, queue, 1)
                chosen.append(name)
            for task, name in zip(tasks, chosen, strict=True):
                self._record(name, queue, [task])
        return False

    def _node_for(self, queue: Queue, task: int, unsuitable: list[Ranked], *, is_private: bool) -> str | None:
        """Return the best node on which the task fits, `WAITS`, or None if it fits nowhere.

        Nodes without room move to `unsuitable`, since no other task of the submission fits there either.
        """
        cache = self.cache
        previous = cache.previous_node.get(task)
        failed: Container[str] = ()
        closed: Container[str] = ()
        tried: Container[str] = ()
        retry = cache.failures.retry_of(task) if cache.failures else None
        if retry:
            failed = retry.failed_on
            tried = retry.tried
            closed = cache.failures.closed_to(task, cache.fleet, self.now_ms)
        avoided: list[Ranked] = []
        best = None
        while self._ranking and best is None:
            entry = heapq.heappop(self._ranking)
            name = entry.name
            room = self.rooms.get(entry.name)
            if room is None or entry.version != self._versions.get(name, self.cache.nodes[name].version):
                continue  # The node takes no tasks now, or the entry is stale.
            self.visits += 1
            if not room.count(queue) or (is_private and room.labels.get(PRIVATE_UIDS) != "yes"):
                unsuitable.append(entry)
            elif name == previous or name in tried or name in closed:
                avoided.append(entry)
            else:
                best = name
        if avoided and best is None:
            # Only avoided nodes have room. Prefer one where the task has not failed, and did not run last.
            usable = (
                ranked.name
                for ranked in avoided
                if ranked.name not in closed and self._may_reuse(ranked.name, queue)
            )
            best = min(usable, key=lambda name: (name in failed, name == previous), default=WAITS)
        for entry in avoided:
            heapq.heappush(self._ranking, entry)
        return best

    def _may_reuse(self, name: str, queue: Queue) -> bool:
        """Return whether a task may go back to a node that it avoids.

        It may not if the node is failing to start tasks, and another could run this one later.
        """
        if not self.cache.nodes[name].failed_starts:
            return True
        others = (node for node in self.cache.fleet.nodes if node.name != name and not node.failed_starts)
        return not any(can_take(node, queue.demand) for node in others)

    # Accounting

    def assign(self, name: str, queue: Queue, tasks: list[int]) -> None:
        """Assign tasks to a node, without checking that they fit."""
        self._occupy(name, queue, len(tasks))
        self._record(name, queue, tasks)

    def reserve(self, queue: Queue, size: int) -> list[str]:
        """Reserve nodes for one task or group; return their names, or none if there are too few."""
        names = self.reserved.reserve(queue, size)
        for name in names:
            if name in self.rooms:
                self.rooms[name] = self.reserved.limit(name, self.rooms[name])
        limits = self.cache.shares[queue.principal].limits
        if limits and any(self.reserved[name].may_start_early for name in names):
            # Otherwise its owner's other tasks could fill the limit, which would end the reservation.
            add_needs(self.held[queue.principal], queue.demand, size)
        return names

    def keep_room(self, name: str, queue: Queue, pinned: list[int]) -> None:
        """Account for a task that cannot start yet as if it had, so that no other takes what it needs.

        It may still be placed elsewhere, unless it is `pinned`.
        """
        self.use(name, queue.demand, 1)
        self._take(name, queue, pinned)
        # The owner is charged once, and `_take` has done that for a pinned task.
        add_needs(self.held[queue.principal], queue.demand, 1 - len(pinned))
        self.starting.add(name)

    def use(self, name: str, demand: Demand, times: int) -> None:
        """Take the resources of `times` tasks from a node's room. A negative number gives them back."""
        node = self.cache.nodes[name]
        free = self._free.get(name, node.free).copy()  # Earlier rooms still refer to the old amounts.
        self._free[name] = free
        for resource, amount in demand.needs.items():
            if resource in free:
                free[resource] -= amount * times
        room = self.rooms.get(name)
        if room is not None:
            room = node.room_with(free, room.slots - times)
            room = self.reserved.limit(name, room)
            self.rooms[name] = room
            self.changed[name] = room
            # Increment the node's version number, so that its outdated entry in the heap of nodes is skipped.
            version = self._versions.get(name, node.version) + 1
            self._versions[name] = version
            heapq.heappush(self._ranking, Ranked(node.used(free), node.load, name, version))

    def _occupy(self, name: str, queue: Queue, count: int) -> None:
        self.reserved.note_assigned(name, queue, count)
        self.use(name, queue.demand, count)

    def _record(self, name: str, queue: Queue, tasks: list[int]) -> None:
        """Add tasks to this round's assignments. Their node must have been charged already."""
        may_start = not queue.demand.ports  # Otherwise the node must pick the ports first.
        self._placed[name, may_start] += tasks
        self.count += len(tasks)
        if self.reserved.is_borrowed(name, queue):
            self.borrowers.update(tasks)
        self._take(name, queue, tasks)

    def _take(self, name: str, queue: Queue, tasks: list[int]) -> None:
        """Mark pending tasks as having a node, and charge them to their owner."""
        self.taken(queue).update(tasks)
        add_needs(self.held[queue.principal], queue.demand, len(tasks))
        if queue.demand.ports:
            self.starting.add(name)
        elif queue.submission in self.cache.short:
            self.with_short.add(name)
        entry = self.cache.ready.entries.get(queue.submission)
        if entry and queue.placeable() <= len(self.taken(queue)):
            self._exhausted[entry.page] |= 1 << entry.row
