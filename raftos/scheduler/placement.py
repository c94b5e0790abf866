"""Task placement: a pure function from the scheduler cache to assignments.

**Order.** `turns.py` orders submissions by priority and fair share. A principal at a limit of its policy, or
without the grant `tasks`, is passed over.

**Node choice.** A task reserves its resources until it ends. Among the nodes where it fits, it goes to the
one whose scarcest resource is least used, then to the least loaded. A requeued task avoids its previous node
if it fits on another. A task with secrets or credentials goes to a node with private uids if one has room.

**Queueing ahead.** When all nodes are full, each is assigned up to its capacity again in advance. The node
requests the start of such a task as soon as another ends, without waiting for a planning round. These tasks
are recalled if another node has free capacity (`scheduler/stealing.py`). For short tasks, the request would
take longer than the task, so a node gets about 300 ms of work that it may start on its own. If one of them
turns out to be long, the node returns those queued behind it. Tasks queued in advance would take the next
principal's turn, so a node that several principals wait for gets them only if all their tasks are short.

**Large tasks.** Smaller tasks would starve a large one by taking all capacity as it becomes free. So after a
few seconds, nodes are reserved for it, and take only tasks that can backfill (`reservations.py`). Shares
change while those nodes empty, so the submission keeps its turn in `cache.reserving`. That and
`cache.reservations` are the only parts of the cache that a plan changes.

**Service instances.** When an instance ends, its resources are held for its successor, which is placed first.

**Groups.** The tasks of a group (`together`) are placed atomically. As many nodes as the group needs are
reserved for it, provided that enough exist.
"""

from __future__ import annotations

import heapq
import math
from collections import defaultdict
from collections.abc import Iterable
from functools import cached_property
from itertools import chain, groupby, islice

import msgspec

from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.fit import MAX_TASKS_PER_NODE, can_take, count_fitting, fits, matches
from raftos.scheduler.nodes import Ranked
from raftos.scheduler.queues import DemandKey, Queue, Shape, key_of
from raftos.scheduler.reservations import Reservations
from raftos.scheduler.shares import add_needs
from raftos.scheduler.turns import Turns
from raftos.state.domains.agents import PRIVATE_UIDS
from raftos.state.domains.tasks import NUMBER_BITS, Assignment, Demand
from raftos.state.domains.tasks.assign_new import NewTask

MAX_PLACED = 1_000
"""Maximum tasks placed per round; more would delay the other commands in the same log entry."""
RESERVE_AFTER_MS = 5_000
MAX_RESERVED = 2
"""Maximum submissions for which nodes are reserved in one round."""
AHEAD_MS = 300
"""How much work, in milliseconds of short tasks, is queued on a node in advance."""
MAX_AHEAD = 64
"""The limit on tasks queued in advance, as a multiple of the node's capacity."""
TURNS_EACH = 4
"""In about how many turns a principal gets its part of the free capacity. Fewer are faster, but less even."""
MAX_BACKFILL_TRIES = 500
"""How many submissions a round passes over in search of one whose time limit allows it to backfill."""
WAITS = ""
"""Returned instead of a node name when the task fits only on the node of its last failed attempt."""


def plan(
    cache: SchedulerCache, now_ms: int, most: int = MAX_PLACED, under_way: Iterable[Assignment] = ()
) -> list[Assignment]:
    """Return up to `most` assignments of tasks to nodes.

    `under_way` lists the assignments of earlier rounds that are not known to be committed yet.
    """
    if not cache.demand_queues:
        return []
    round_ = _Round(cache, now_ms, under_way)
    most -= round_.place_successors(most) if cache.holds else 0
    while most > 0 and (queue := round_.turns.next()) is not None:
        most -= round_.place_reserving(most)
        most -= round_.take_turn(queue, most)
    for queue in round_.short.values():
        if most > 0 and not queue.demand.together:
            most -= round_.place_ahead(queue, min(round_.placeable(queue), most))
    cache.reservations = dict(round_.reserved)
    return round_.assignments()


def plan_new(
    cache: SchedulerCache, now_ms: int, tasks: list[NewTask], in_flight: Iterable[tuple[NewTask, str]]
) -> list[tuple[NewTask, str]]:
    """Choose nodes for tasks that are not in the cache yet. Empty unless all of them can start."""
    round_ = _Round(cache, now_ms, ())
    for task, node in in_flight:
        round_.charge_new(task, node)
    placed = [(task, name) for task in tasks if (name := round_.place_new(task))]
    return placed if len(placed) == len(tasks) else []


def _times_ahead(queue: Queue) -> int:
    """How many times its capacity in tasks may wait on a busy node; higher for shorter tasks.

    Above 1, the node may start the queued tasks without asking the leader.
    """
    if queue.usual_ms is None or queue.demand.ports:
        return 1
    return max(1, min(MAX_AHEAD, int(AHEAD_MS / max(queue.usual_ms, 1))))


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
        self.reserved = Reservations(cache, now_ms, self._free)
        self._reserved_for: dict[int, None] = {}
        self._placed: defaultdict[tuple[str, bool], list[int]] = defaultdict(list)
        self.turns = Turns(cache, now_ms, cache.demand_queues)
        self._reserving = list(cache.reserving)
        self.short: dict[DemandKey, Queue] = {}
        """The first submission of each demand for which capacity ran out, in the order of their turns."""
        self._full: dict[Shape, float] = {}
        """The shortest time limit with which each shape has found no room."""
        self._backfill_tries = MAX_BACKFILL_TRIES
        self._full_private: set[Shape] = set()
        self._full_ahead: set[tuple[Shape, int]] = set()
        self._slots: dict[Shape, int] = {}
        self._withheld: defaultdict[str, set[str]] = defaultdict(set)
        """For each principal, the resources whose limit is kept free for one of its large tasks."""
        takers = sum(node.alive and not node.draining for node in cache.nodes.values()) or 1
        numbers = chain.from_iterable(demand_queue.members for demand_queue in cache.demand_queues.values())
        waiting = sum(len(cache.queues[number].waiting) for number in islice(numbers, MAX_PLACED))
        self._even_share = (waiting + len(cache.places)) // takers
        """The number of tasks per node if all pending and assigned tasks were spread evenly over usable
        nodes.
        """
        self._in_flight: defaultdict[int, set[int]] = defaultdict(set)
        """For each submission, the pending tasks that this or an earlier round has assigned."""
        for given in under_way:
            for number, tasks in groupby(given.tasks, lambda task: task >> NUMBER_BITS):
                if (queue := cache.queues.get(number)) is not None:
                    pending = [task for task in tasks if task not in cache.places]
                    self._use(given.node, queue.demand, len(pending))
                    self.reserved.note_assigned(given.node, queue, len(pending))
                    self._take(queue, pending)
        self._pending = waiting - sum(map(len, self._in_flight.values()))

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
                self._take(queue, [task])
                placed += 1
            else:
                self._use(name, own.demand, 1)
        # A hold also counts towards its owner's limits, until the successor itself is queued.
        queued = {
            name
            for task, name in cache.instances.items()
            if task >> NUMBER_BITS in cache.queues and task not in cache.places
        }
        for hold in chain.from_iterable(holds.values()):
            if hold.service not in queued:
                add_needs(self.turns.held(hold.principal), hold.demand, 1)
        return placed

    # Taking turns

    def place_reserving(self, most: int) -> int:
        """Place one task or group of each submission that has kept its turn, or reserve its nodes again."""
        placed = 0
        for number in [each for each in self._reserving if self.turns.reaches_bar(self._cache.queues[each])]:
            self._reserving.remove(number)
            queue = self._cache.queues[number]
            is_in_flight = bool(self._in_flight.get(number))
            count = 0 if is_in_flight else self.count_to_place(queue, queue.demand.together or 1)
            if count > most - placed:
                continue
            given, is_short = self.place(queue, count)
            placed += given
            if not (is_short and self.reserve(queue)):
                del self._cache.reserving[number]
        return placed

    def take_turn(self, queue: Queue, most: int) -> int:
        """Place some of a submission's tasks, at most `most`, and pass the turn on; return how many."""
        together, shape = queue.demand.together or 1, queue.line.shape
        is_known_full = shape in self._full and queue.limit_ms >= self._full[shape]
        if is_known_full and queue.line in self.short:
            self._pass_over(queue)
            return 0
        count = self.count_to_place(queue, min(most, self._turn_size(queue)))
        if not count and self._allowance(queue) < together:
            self._withhold(queue)
            self.turns.skip(queue)
            return 0
        placed, is_short = (0, count > 0) if is_known_full and together == 1 else self.place(queue, count)
        if is_short:
            self.short.setdefault(queue.line, queue)
            self._pass_over(queue)
            if self._has_waited(queue) and shape not in self._full and self._has_other_shapes():
                self.reserve(queue)
            self._full[shape] = min(queue.limit_ms, self._full.get(shape, math.inf))
        elif placed and self._unplaced(queue):
            self.turns.again(queue)
        else:
            self.turns.advance(queue)
        return placed

    def _pass_over(self, queue: Queue) -> None:
        """A later submission with the same demand can start only if a shorter limit lets it backfill."""
        if self._backfill_tries and self.reserved.has_idle_room(queue.demand):
            self._backfill_tries -= 1
            self.turns.advance(queue)
        else:
            self.turns.skip(queue)

    def _turn_size(self, queue: Queue) -> int:
        """How many tasks to place in a turn: one, unless there are no rivals or much capacity is free."""
        if not self.turns.rivals or self._has_room_for_all:
            return MAX_PLACED
        return max(
            queue.demand.together or 1, self._free_slots(queue) // (TURNS_EACH * (self.turns.rivals + 1))
        )

    @cached_property
    def _has_room_for_all(self) -> bool:
        cache = self._cache
        heads = {key.shape: cache.queues[each.order[0]] for key, each in cache.demand_queues.items()}
        return len(cache.queues) <= MAX_PLACED and all(
            self._free_slots(queue) >= self._pending for queue in heads.values()
        )

    def _free_slots(self, queue: Queue) -> int:
        """How many such tasks fitted when they were first counted. Counting stops once all would fit."""
        if (shape := queue.line.shape) not in self._slots:
            slots = 0
            for node in self._cache.nodes.values():
                if slots >= self._pending:
                    break
                if (
                    node.alive
                    and not node.draining
                    and fits(node.free, queue.demand)
                    and matches(node, queue.demand)
                ):
                    slots += max(0, self._fitting(node.name, queue.demand))
            self._slots[shape] = slots
        return self._slots[shape]

    def _has_waited(self, queue: Queue) -> bool:
        return self._now_ms - queue.since_ms >= RESERVE_AFTER_MS

    def _has_other_shapes(self) -> bool:
        """Whether a later turn could take the capacity that is too small for the current one."""
        return self.turns.has_more and len({key.shape for key in self._cache.demand_queues}) > 1

    def _allowance(self, queue: Queue) -> int:
        """How many more tasks of a submission its owner's policies allow."""
        principal = queue.line.principal
        if any(map(queue.demand.needs.get, self._withheld.get(principal, ()))):
            return 0
        return self._cache.shares[principal].allowance(queue.demand, self.turns.held(principal))

    def _withhold(self, queue: Queue) -> None:
        """Keep a principal's smaller tasks from using up the limit that this submission waits for."""
        principal, demand = queue.line.principal, queue.demand
        share = self._cache.shares[principal]
        if self._has_waited(queue) and self._unplaced(queue) and not share.exceeded(demand, {}):
            self._withheld[principal].update(share.exceeded(demand, self.turns.held(principal)))

    def _take(self, queue: Queue, tasks: list[int]) -> None:
        self._in_flight[queue.number].update(tasks)
        self.turns.charge(queue, len(tasks))

    def _unplaced(self, queue: Queue) -> int:
        return max(0, queue.placeable() - len(self._in_flight.get(queue.number, ())))

    def placeable(self, queue: Queue) -> int:
        """How many more tasks of a submission may be placed in this round."""
        return min(self._unplaced(queue), self._allowance(queue))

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
        placed, shape = 0, queue.line.shape
        if queue.is_sensitive and shape not in self._full_private:
            private = msgspec.structs.replace(queue.demand, where={PRIVATE_UIDS: "yes", **queue.demand.where})
            placed, _ = self._place_as(queue, private, count)
            if placed == count:
                return placed, False
            self._full_private.add(shape)
        more, is_short = self._place_as(queue, queue.demand, count - placed)
        return placed + more, is_short

    def place_new(self, task: NewTask) -> str | None:
        queue = Queue(0, task.demand, key_of(task.principal, task.demand), self._now_ms, waits=False)
        aside: list[Ranked] = []
        if name := self._node_for(queue, 0, task.demand, aside) if self._allowance(queue) else None:
            self.charge_new(task, name)
        for entry in aside:
            heapq.heappush(self._ranking, entry)
        return name

    def charge_new(self, task: NewTask, node: str) -> None:
        self._use(node, task.demand, 1)
        add_needs(self.turns.held(task.principal), task.demand, 1)

    def _place_as(self, queue: Queue, demand: Demand, count: int) -> tuple[int, bool]:
        aside: list[Ranked] = []
        if (demand.together or 1) == 1:
            placed, is_short = self._place_shares(queue, demand, count, aside)
        else:
            placed = 0
            for tasks in self._groups(queue, count):
                if not self._place_all(queue, tasks, demand, aside):
                    break
                self._take(queue, tasks)
                placed += len(tasks)
            is_short = placed < count
        for entry in aside:
            heapq.heappush(self._ranking, entry)
        return placed, is_short

    def _place_shares(
        self, queue: Queue, demand: Demand, count: int, aside: list[Ranked]
    ) -> tuple[int, bool]:
        """Assign up to `count` tasks to nodes; return how many were assigned, and whether capacity ran out.

        Each chosen node is filled up to the cluster's average number of tasks per node, as far as they fit.
        Assigning a batch to one node needs fewer messages to agents than spreading tasks one by one.
        """
        avoid, placed = self._cache.avoid, 0
        tasks = list(islice(self._waiting(queue), count))
        while placed < count:
            name = self._node_for(queue, tasks[placed], demand, aside)
            if not name:
                return placed, name is None
            share = self._even_share - len(self._cache.nodes[name].tasks)
            share = max(1, min(share, self._fitting(name, demand), self.reserved.allowance(name, queue)))
            given = tasks[placed : placed + share]
            # Tasks that should avoid the node of their last failed attempt are placed one by one.
            if not avoid.keys().isdisjoint(given):
                given = given[:1]
            self._use(name, demand, len(given))
            self.reserved.note_assigned(name, queue, len(given))
            self._placed[name, not demand.ports] += given
            self._take(queue, given)
            placed += len(given)
        return placed, False

    def _fitting(self, name: str, demand: Demand) -> int:
        """How many more tasks with this demand fit on a node."""
        free = self._free.get(name) or self._cache.nodes[name].free
        return min(count_fitting(free, demand), self._places_left(name))

    def _places_left(self, name: str) -> int:
        return MAX_TASKS_PER_NODE - len(self._cache.nodes[name].tasks) - self._given[name]

    def place_ahead(self, queue: Queue, count: int) -> int:
        """Assign up to `count` tasks to wait on busy nodes until capacity frees up; return how many."""
        demand, times = queue.demand, _times_ahead(queue)
        if (queue.line.shape, times) in self._full_ahead:
            return 0
        candidates = self._with_room_ahead(queue, times)
        given: list[int] = []
        for task in islice(self._waiting(queue), count):
            if not candidates:
                break
            if task in self._cache.avoid:
                continue
            used, name = heapq.heappop(candidates)
            self._use(name, demand, 1)
            self._placed[name, times > 1].append(task)
            given.append(task)
            if self._has_room_ahead(name, demand, times):
                heapq.heappush(candidates, (used + 1, name))
        if not candidates:
            self._full_ahead.add((queue.line.shape, times))
        self._take(queue, given)
        return len(given)

    def _with_room_ahead(self, queue: Queue, times: int) -> list[tuple[float, str]]:
        demand, principal = queue.demand, queue.line.principal
        rivals = {
            other.line.shape: other.demand
            for other in self._contenders
            if other.line.principal != principal and min(times, _times_ahead(other)) == 1
        }
        if queue.line.shape in rivals:
            return []
        found = [
            (node.used(self._free.get(node.name, node.free)), node.name)
            for node in self._cache.nodes.values()
            if node.alive and not node.draining and node.name not in self.reserved
            and node.rests_until_ms <= self._now_ms and node.name not in self._cache.holds
            and matches(node, demand) and self._has_room_ahead(node.name, demand, times)
            and not any(can_take(node, other) for other in rivals.values())
            and all(other == principal for other in self._ahead.get(node.name, ()))
        ]  # fmt: skip
        heapq.heapify(found)
        return found

    @cached_property
    def _contenders(self) -> list[Queue]:
        """As in `stealing.out_of_turn`, which would otherwise recall what this round queues."""
        return self._cache.contenders()

    @cached_property
    def _ahead(self) -> dict[str, set[str]]:
        """The principals whose tasks are queued on each node."""
        cache, found = self._cache, defaultdict(set)
        for task in cache.ahead if sum(share.submissions > 0 for share in cache.shares.values()) > 1 else ():
            found[cache.places[task].node].add(cache.queues[task >> NUMBER_BITS].line.principal)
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

    def _place_all(self, queue: Queue, tasks: list[int], demand: Demand, aside: list[Ranked]) -> bool:
        chosen: list[tuple[int, str]] = []
        for task in tasks:
            name = self._node_for(queue, task, demand, aside)
            if not name:
                for _, given in chosen:
                    self._use(given, demand, -1)
                    self.reserved.note_assigned(given, queue, -1)
                return False
            self.reserved.note_assigned(name, queue, 1)
            self._use(name, demand, 1)
            chosen.append((task, name))
        for task, name in chosen:
            self._placed[name, not demand.ports].append(task)
        return True

    def _node_for(self, queue: Queue, task: int, demand: Demand, aside: list[Ranked]) -> str | None:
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
            if entry.rank != self._ranks.get(name, node.rank):
                continue
            if (
                node.rests_until_ms > self._now_ms
                or not matches(node, demand)
                or not fits(self._free.get(name, node.free), demand)
                or self._places_left(name) <= 0
                or self.reserved.allowance(name, queue) <= 0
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

    def reserve(self, queue: Queue) -> bool:
        """Reserve nodes for this submission; False if there are too few."""
        if len(self._reserved_for) >= MAX_RESERVED or queue.number in self._reserved_for:
            return False
        if not self.reserved.reserve(queue):
            return False
        self._reserved_for[queue.number] = None
        if self._holds_back_others(queue):
            self._cache.reserving.update(self._reserved_for)
        return True

    def _holds_back_others(self, queue: Queue) -> bool:
        """Whether smaller tasks could use the capacity that is already free on the reserved nodes."""
        others = (self._cache.queues[each.order[0]] for each in self._cache.demand_queues.values())
        return any(
            self.reserved.has_idle_room(other.demand)
            for other in others
            if other.line.shape != queue.line.shape and self.placeable(other)
        )

    def assignments(self) -> list[Assignment]:
        return [Assignment(node, tuple(tasks), start) for (node, start), tasks in self._placed.items()]
