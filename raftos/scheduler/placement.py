"""Task placement: a pure function from the scheduler cache to assignments.

**Order.** The highest priority goes first. Priority rises by one per minute of waiting, which prevents
starvation. Submissions with the same demand share a queue, oldest first.

**Node choice.** A task reserves its resources until it ends. Among the nodes where it fits, it goes to the
one whose scarcest resource is least used, then to the least loaded. A requeued task avoids its previous node
if it fits on another.

**Queueing ahead.** When all nodes are full, each is assigned up to its capacity again in advance. The node
requests the start of such a task as soon as another ends, without waiting for a planning round. These tasks
are recalled if another node has free capacity (`scheduler/stealing.py`). For short tasks, the request would
take longer than the task, so a node gets about 300 ms of work that it may start on its own. If one of them
turns out to be long, the node returns those queued behind it.

**Large tasks.** Smaller tasks would starve a large one by taking all capacity as it becomes free. So after a
few seconds, the node that is closest to fitting the large task is reserved for it.

**Service instances.** When an instance ends, its resources are held for its successor, which is placed first.

**Groups.** The tasks of a group (`together`) are placed atomically. As many nodes as the group needs are
reserved for it, provided that enough exist.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Iterable
from itertools import chain, groupby, islice

from raftos.scheduler.cache import DemandKey, Node, Queue, Ranked, SchedulerCache
from raftos.state.domains.tasks import NUMBER_BITS, Assignment, Demand, amount_of

MAX_PLACED = 1_000
"""Maximum tasks placed per round; more would delay the other commands in the same log entry."""
AGEING_MS = 60_000
RESERVE_AFTER_MS = 5_000
MAX_RESERVED = 2
"""Maximum submissions for which nodes are reserved in one round."""
AHEAD_MS = 300
"""How much work, in milliseconds of short tasks, is queued on a node in advance."""
MAX_AHEAD = 64
"""The limit on tasks queued in advance, as a multiple of the node's capacity."""
MAX_TASKS_PER_NODE = 4_000
"""Maximum tasks assigned to one node, however few resources they need, because each of the node's heartbeats
lists them all (`MAX_HELD`).
"""
WAITS = ""
"""Returned instead of a node name when the task fits only on the node of its last failed attempt."""
EXPLAIN_AFTER_MS = 1_000
MAX_EXPLAINED = 100
MAX_NAMED = 5


def plan(
    cache: SchedulerCache, now_ms: int, most: int = MAX_PLACED, under_way: Iterable[Assignment] = ()
) -> list[Assignment]:
    """Return up to `most` assignments of tasks to nodes, without modifying the cache.

    `under_way` lists the assignments of earlier rounds that are not known to be committed yet.
    """
    if not cache.demand_queues:
        return []
    round_ = _Round(cache, now_ms, under_way)
    most -= round_.place_successors(most) if cache.holds else 0
    short: list[tuple[Queue, int]] = []
    while most > 0 and (queue := round_.next_queue()) is not None:
        count = round_.count_to_place(queue, most)
        placed, is_short = round_.place(queue, count)
        most -= placed
        if not is_short:
            round_.advance_queue(queue.line)
        else:
            short.append((queue, placed))
            if now_ms - queue.since_ms >= RESERVE_AFTER_MS:
                round_.reserve(queue.demand)
    for queue, placed in short:
        if most > 0 and not queue.demand.together:
            most -= round_.place_ahead(queue, placed, min(round_.placeable(queue) - placed, most))
    return round_.assignments()


def _times_ahead(queue: Queue) -> int:
    """How many times its capacity in tasks may wait on a busy node; higher for shorter tasks.

    Above 1, the node may start the queued tasks without asking the leader.
    """
    if queue.usual_ms is None or queue.demand.ports:
        return 1
    return max(1, min(MAX_AHEAD, int(AHEAD_MS / max(queue.usual_ms, 1))))


def matches(node: Node, demand: Demand) -> bool:
    return node.level >= demand.level and _has_labels(node, demand)


def _has_labels(node: Node, demand: Demand) -> bool:
    return all(node.labels.get(label) == value for label, value in demand.where.items())


def fits(amounts: dict[str, int], demand: Demand) -> bool:
    return all(amounts.get(name, 0) >= amount for name, amount in demand.needs.items())


def can_take(node: Node, demand: Demand) -> bool:
    """Whether the node could run a task with this demand if it were idle."""
    return matches(node, demand) and fits(node.capacity, demand)


def room_of(node: Node, demand: Demand) -> int:
    """How many tasks with this demand the node could run if it were idle."""
    shares = (node.capacity.get(name, 0) // amount for name, amount in demand.needs.items() if amount)
    return min((*shares, MAX_TASKS_PER_NODE))


class _Round:
    """One planning round of the scheduler: tentative task assignments, kept apart from the cache."""

    def __init__(self, cache: SchedulerCache, now_ms: int, under_way: Iterable[Assignment]) -> None:
        self._cache = cache
        self._now_ms = now_ms
        self._ranking = cache.ranking.copy()
        self._ranks: dict[str, int] = {}
        self._free: dict[str, dict[str, int]] = {}
        self._given: defaultdict[str, int] = defaultdict(int)
        """The number of tasks assigned to each node that are not in the cache yet."""
        self._reserved: set[str] = set()
        self._reservations = 0
        self._placed: defaultdict[tuple[str, bool], list[int]] = defaultdict(list)
        self._orders = {key: demand_queue.oldest_first() for key, demand_queue in cache.demand_queues.items()}
        self._heads: list[tuple[int, int]] = []
        takers = sum(node.alive and not node.draining for node in cache.nodes.values()) or 1
        numbers = chain.from_iterable(demand_queue.members for demand_queue in cache.demand_queues.values())
        waiting = sum(len(cache.queues[number].waiting) for number in islice(numbers, MAX_PLACED))
        self._even_share = (waiting + len(cache.places)) // takers
        """The number of tasks per node if all pending and assigned tasks were spread evenly over usable
        nodes.
        """
        self._in_flight: defaultdict[int, set[int]] = defaultdict(set)
        """For each submission, the tasks that are pending in the cache but have an assignment in flight."""
        for given in under_way:
            for task in given.tasks:
                if task not in cache.places and (queue := cache.queues.get(task >> NUMBER_BITS)) is not None:
                    self._in_flight[queue.number].add(task)
                    self._use(given.node, queue.demand, 1)
        for key in self._orders:
            self.advance_queue(key)

    def place_successors(self, most: int) -> int:
        """Withhold the resources of ended instances, and give them to their successors; return how many."""
        cache, placed = self._cache, 0
        holds = {
            name: list(held.values())
            for name, held in cache.holds.items()
            if cache.nodes[name].alive and not cache.nodes[name].draining
        }
        for name, held in holds.items():
            for hold in held:
                self._use(name, hold.demand, 1)
        for task, service in cache.instances.items():
            queue = cache.queues.get(task >> NUMBER_BITS)
            if queue is None or placed >= most or not self.placeable(queue):
                continue
            name, demand = queue.demand.where["node"], queue.demand
            if (own := next((each for each in holds.get(name, ()) if each.service == service), None)) is None:
                continue
            self._use(name, own.demand, -1)
            node = cache.nodes[name]
            if (
                node.rests_until_ms <= self._now_ms
                and matches(node, demand)
                and fits(self._free[name], demand)
            ):
                holds[name].remove(own)
                self._use(name, demand, 1)
                self._placed[name, not demand.ports].append(task)
                self._in_flight[queue.number].add(task)
                placed += 1
            else:
                self._use(name, own.demand, 1)
        return placed

    # Choosing the next submission

    def advance_queue(self, key: DemandKey) -> None:
        """Make the next-oldest submission with the resource requirements `key` a candidate for placement.

        Not called if the previous such submission did not fit, since the next would not fit either.
        """
        if (number := next(self._orders[key], None)) is not None:
            queue = self._cache.queues[number]
            urgency = queue.demand.priority + (self._now_ms - queue.since_ms) // AGEING_MS
            heapq.heappush(self._heads, (-urgency, number))

    def next_queue(self) -> Queue | None:
        if not self._heads:
            return None
        _, number = heapq.heappop(self._heads)
        return self._cache.queues[number]

    def placeable(self, queue: Queue) -> int:
        """How many tasks of a submission may be placed in this round."""
        return max(0, queue.placeable() - len(self._in_flight.get(queue.number, ())))

    def count_to_place(self, queue: Queue, limit: int) -> int:
        """How many tasks to place: at most `limit`, without splitting tasks that must run together."""
        count = min(self.placeable(queue), limit)
        return sum(map(len, self._groups(queue, count))) if (queue.demand.together or 1) > 1 else count

    def _groups(self, queue: Queue, count: int) -> Iterable[list[int]]:
        """Yield the sets of pending tasks that must be placed together, up to `count` tasks in total.

        A task that was requeued without the rest of its set is yielded alone.
        """
        together = queue.demand.together or 1
        # The low 20 bits are the task's number within its submission, which starts at 1.
        for _, group in groupby(
            sorted(self._waiting(queue)), lambda task: ((task & 0xFFFFF) - 1) // together
        ):
            tasks = list(group)
            count -= len(tasks)
            if count < 0:
                return
            yield tasks

    def _waiting(self, queue: Queue) -> Iterable[int]:
        gone = self._in_flight.get(queue.number)
        return (task for task in queue.waiting if task not in gone) if gone else queue.waiting

    # Choosing nodes

    def place(self, queue: Queue, count: int) -> tuple[int, bool]:
        """Place up to `count` tasks of a submission; return how many fit, and whether capacity ran out."""
        aside: list[Ranked] = []
        if (queue.demand.together or 1) == 1:
            placed, is_short = self._place_shares(queue, count, aside)
        else:
            placed = 0
            for tasks in self._groups(queue, count):
                if not self._place_all(tasks, queue.demand, aside):
                    break
                placed += len(tasks)
            is_short = placed < count
        for entry in aside:
            heapq.heappush(self._ranking, entry)
        return placed, is_short

    def _place_shares(self, queue: Queue, count: int, aside: list[Ranked]) -> tuple[int, bool]:
        """Assign up to `count` tasks to nodes; return how many were assigned, and whether capacity ran out.

        Each chosen node is filled up to the cluster's average number of tasks per node, as far as they fit.
        Assigning a batch to one node needs fewer messages to agents than spreading tasks one by one.
        """
        demand, avoid, placed = queue.demand, self._cache.avoid, 0
        tasks = list(islice(self._waiting(queue), count))
        while placed < count:
            name = self._node_for(tasks[placed], demand, aside)
            if not name:
                return placed, name is None
            share = self._even_share - len(self._cache.nodes[name].tasks)
            share = max(1, min(share, self._fitting(name, demand)))
            given = tasks[placed : placed + share]
            # Tasks that should avoid the node of their last failed attempt are placed one by one.
            if not avoid.keys().isdisjoint(given):
                given = given[:1]
            self._use(name, demand, len(given))
            self._placed[name, not demand.ports] += given
            placed += len(given)
        return placed, False

    def _fitting(self, name: str, demand: Demand) -> int:
        """How many more tasks with this demand fit on a node."""
        free = self._free.get(name) or self._cache.nodes[name].free
        shares = (free.get(what, 0) // amount for what, amount in demand.needs.items() if amount)
        return min((*shares, self._places_left(name)))

    def _places_left(self, name: str) -> int:
        return MAX_TASKS_PER_NODE - len(self._cache.nodes[name].tasks) - self._given[name]

    def place_ahead(self, queue: Queue, placed: int, count: int) -> int:
        """Assign up to `count` tasks to wait on busy nodes until capacity frees up; return how many.

        The first `placed` pending tasks of the submission are skipped, as they already have a node.
        """
        demand, given, times = queue.demand, 0, _times_ahead(queue)
        candidates = self._with_room_ahead(demand, times)
        for task in islice(self._waiting(queue), placed, placed + count):
            if not candidates:
                break
            if task in self._cache.avoid:
                continue
            used, name = heapq.heappop(candidates)
            self._use(name, demand, 1)
            self._placed[name, times > 1].append(task)
            given += 1
            if self._has_room_ahead(name, demand, times):
                heapq.heappush(candidates, (used + 1, name))
        return given

    def _with_room_ahead(self, demand: Demand, times: int) -> list[tuple[float, str]]:
        found = [
            (node.used(self._free.get(node.name, node.free)), node.name)
            for node in self._cache.nodes.values()
            if node.alive and not node.draining and node.name not in self._reserved
            and node.rests_until_ms <= self._now_ms and node.name not in self._cache.holds
            and matches(node, demand) and self._has_room_ahead(node.name, demand, times)
        ]  # fmt: skip
        heapq.heapify(found)
        return found

    def _has_room_ahead(self, name: str, demand: Demand, times: int) -> bool:
        node = self._cache.nodes[name]
        free = self._free.get(name, node.free)
        return (
            self._places_left(name) > 0
            and fits(node.capacity, demand)
            and all(
                free.get(resource, 0) + times * node.capacity.get(resource, 0) >= amount
                for resource, amount in demand.needs.items()
            )
        )

    def _place_all(self, tasks: list[int], demand: Demand, aside: list[Ranked]) -> bool:
        chosen: list[tuple[int, str]] = []
        for task in tasks:
            name = self._node_for(task, demand, aside)
            if not name:
                for _, given in chosen:
                    self._use(given, demand, -1)
                return False
            self._use(name, demand, 1)
            chosen.append((task, name))
        for task, name in chosen:
            self._placed[name, not demand.ports].append(task)
        return True

    def _node_for(self, task: int, demand: Demand, aside: list[Ranked]) -> str | None:
        """Return the best node on which the task fits, or None if it fits nowhere.

        `WAITS` means that the task should wait instead of returning to the node of its last failed attempt.
        Unsuitable nodes are moved to `aside`, since no other task of the submission fits there either.
        """
        avoided = self._cache.avoid.get(task)
        avoided_entry: Ranked | None = None
        found = None
        while self._ranking and found is None:
            entry = heapq.heappop(self._ranking)
            name = entry.name
            node = self._cache.nodes[name]
            if entry.rank != self._ranks.get(name, node.rank) or name in self._reserved:
                continue
            if (
                node.rests_until_ms > self._now_ms
                or not matches(node, demand)
                or not fits(self._free.get(name, node.free), demand)
                or self._places_left(name) <= 0
            ):
                aside.append(entry)
            elif name == avoided:
                avoided_entry = entry
            else:
                found = name
        if avoided_entry is not None:
            # If no other node is free, reuse the node of the task's last failed attempt, unless that node is
            # failing to start tasks and another node could run this one later.
            can_start = not self._cache.nodes[avoided_entry.name].failed_starts
            if found is None and (can_start or not self._fits_elsewhere(avoided_entry.name, demand)):
                return avoided_entry.name
            heapq.heappush(self._ranking, avoided_entry)
            return found or WAITS
        return found

    def _fits_elsewhere(self, name: str, demand: Demand) -> bool:
        """Whether a node other than `name` could run a task with this demand if it were idle."""
        return any(
            node.alive and not node.draining and node.name != name and can_take(node, demand)
            for node in self._cache.nodes.values()
        )  # fmt: skip

    def _use(self, name: str, demand: Demand, times: int) -> None:
        node = self._cache.nodes[name]
        free = self._free.get(name)
        if free is None:
            free = self._free[name] = node.free.copy()
        for resource, amount in demand.needs.items():
            if resource in free:
                free[resource] -= amount * times
        self._given[name] += times
        # Increment the node's version number, so that its outdated entry in the heap of nodes is skipped.
        rank = self._ranks[name] = self._ranks.get(name, node.rank) + 1
        heapq.heappush(self._ranking, Ranked(node.used(free), node.load, name, rank))

    def reserve(self, demand: Demand) -> None:
        """Keep other tasks off the nodes closest to fitting this demand, for the rest of the round."""
        if self._reservations >= MAX_RESERVED or not self._heads:
            return
        lacks = sorted(
            (self._shortfall(node, demand), node.name)
            for node in self._cache.nodes.values()
            if node.alive and not node.draining and node.name not in self._reserved
            and can_take(node, demand)
        )  # fmt: skip
        chosen, left = set(), demand.together or 1
        for _, name in lacks:
            if left > 0:
                chosen.add(name)
                left -= room_of(self._cache.nodes[name], demand)
        if left <= 0:
            self._reserved |= chosen
            self._reservations += 1

    def _shortfall(self, node: Node, demand: Demand) -> float:
        free = self._free.get(node.name, node.free)
        return max(
            ((amount - free.get(name, 0)) / amount for name, amount in demand.needs.items() if amount),
            default=0.0,
        )

    def assignments(self) -> list[Assignment]:
        return [Assignment(node, tuple(tasks), start) for (node, start), tasks in self._placed.items()]


def explain(cache: SchedulerCache, now_ms: int, common: str | None = None) -> list[tuple[int, str]]:
    """Explain why submissions cannot run on any node, as (submission, reason) for changed reasons only.

    The reason becomes empty once a node could run the submission; a cluster that is merely busy yields no
    reasons. `common` is a reason that applies to all submissions.
    """
    changed = (cache.queues[number] for number in cache.unexplained)
    found = [(queue.number, queue.blocked) for queue in changed if not queue.waits]
    for demand_queue in islice(cache.demand_queues.values(), MAX_EXPLAINED):
        reason = common
        for number in islice(demand_queue.members, MAX_EXPLAINED):
            queue = cache.queues[number]
            if now_ms - queue.since_ms < EXPLAIN_AFTER_MS:
                continue
            if reason is None:
                reason = obstacle(cache, queue.demand)
            if queue.explained != reason:
                found.append((number, reason))
    return found[:MAX_EXPLAINED]


def obstacle(cache: SchedulerCache, demand: Demand) -> str:
    """Describe the requirement that no node meets, with the closest node; empty if a node meets all."""
    alive = [node for node in cache.nodes.values() if node.alive and not node.draining]
    if not alive:
        return "a node that accepts tasks; none is available"
    matching = [node for node in alive if _has_labels(node, demand)]
    if not matching:
        labels = ", ".join(f"{label}={value}" for label, value in sorted(demand.where.items()))
        return f"a node with {labels}; no schedulable node matches"
    outdated = [node for node in matching if node.level < demand.level and fits(node.capacity, demand)]
    current = [node for node in matching if node.level >= demand.level]
    if outdated and sum(room_of(node, demand) for node in current) < (demand.together or 1):
        names = sorted(node.name for node in outdated)
        more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
        return (
            f"a node with feature level {demand.level}; upgrade {', '.join(names[:MAX_NAMED])}{more} "
            "(an upgraded node gains the level once it is idle)"
        )
    if room := sum(room_of(node, demand) for node in matching):
        together = demand.together or 1
        return (
            ""
            if room >= together
            else (f"capacity for {together} tasks together; there is capacity for {room}")
        )
    nearest = min(matching, key=lambda node: (_excess(node, demand)[0], node.name))
    _, name = _excess(nearest, demand)
    needed, available = demand.needs[name], nearest.capacity.get(name, 0)
    return f"{amount_of(name, needed)}; {nearest.name} is closest with {amount_of(name, available)}"


def _excess(node: Node, demand: Demand) -> tuple[float, str]:
    """The highest ratio of a demanded resource to the node's capacity, and that resource's name."""
    return max((amount / (node.capacity.get(name, 0) or 0.5), name) for name, amount in demand.needs.items())
