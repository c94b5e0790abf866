"""Task placement: a pure function from the scheduler cache to assignments.

**Order.** The highest priority first, and a step more for each minute that it waits, so that nothing waits
for ever. Submissions that want the same stand in one line, the oldest first.

**Room.** A node has so much of each resource, and a task takes what it asked for until it ends. Of all nodes
with room the one is taken whose scarcest resource is the least in use, then the one that is the least busy. A
task that did not get on with one node goes to another if that has room.

**Ahead.** Once nothing has room any more, nodes are given tasks ahead, at most as much again as they have.
These do not start: a node asks for one as soon as another ends, without waiting for a round of planning. What
is ahead on one node while another has room is taken back (`scheduler/stealing.py`). Of a submission whose
tasks are short, a node is given what it gets done in a moment, and may start each when there is room: to ask
first would take longer than the task. Should one of them take long after all, the node gives back what is
behind.

**Large tasks.** If no node has room for a task, smaller ones after it would take whatever becomes free, and
it would wait for ever. So after a few seconds one node is kept free for it: the one that lacks least.

**Together.** Tasks that are to be placed together are placed all at once or not at all. As many nodes are
kept free for them as they need, unless there are not so many.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Iterable
from itertools import chain, groupby, islice

from raftos.scheduler.cache import LineKey, Node, Queue, Ranked, SchedulerCache
from raftos.state.domains.tasks import NUMBER_BITS, Assignment, Demand, amount_of

MOST_PLACED = 1_000
"""Tasks in one round: more would make the others of that log entry wait."""
AGEING_MS = 60_000
RESERVE_AFTER_MS = 5_000
MOST_RESERVED = 2
"""Submissions for which nodes are kept free."""
AHEAD_MS = 300
"""A node is given short tasks ahead for so long."""
MOST_AHEAD = 64
"""Times as much as it has, however short they are."""
MOST_HELD = 4_000
"""Tasks on one node, however little they need: it names all of them with every sync (`MAX_HELD`)."""
WAITS = ""
"""In the place of a node: there is one, but the task had better wait for another."""
EXPLAIN_AFTER_MS = 1_000
MOST_EXPLAINED = 100
MOST_NAMED = 5


def plan(
    cache: SchedulerCache, now_ms: int, most: int = MOST_PLACED, under_way: Iterable[Assignment] = ()
) -> list[Assignment]:
    """The tasks to assign now, at most `most`. The board changes only by the events that come of it.

    Those `under_way` were assigned in rounds before, and it is not known yet whether that is agreed on.
    """
    if not cache.lines:
        return []
    round_ = _Round(cache, now_ms, under_way)
    short: list[tuple[Queue, int]] = []
    while most > 0 and (queue := round_.next_queue()) is not None:
        wanted = round_.wanted(queue, most)
        placed, is_short = round_.place(queue, wanted)
        most -= placed
        if not is_short:
            round_.line_up(queue.line)
        else:
            short.append((queue, placed))
            if now_ms - queue.since_ms >= RESERVE_AFTER_MS:
                round_.reserve(queue.demand)
    for queue, placed in short:
        if most > 0 and not queue.demand.together:
            most -= round_.place_ahead(queue, placed, min(round_.most(queue) - placed, most))
    return round_.assignments()


def _times_ahead(queue: Queue) -> int:
    """How many times as much as it has a node is given ahead; above 1 these may start."""
    if queue.usual_ms is None or queue.demand.ports:
        return 1
    return max(1, min(MOST_AHEAD, int(AHEAD_MS / max(queue.usual_ms, 1))))


def matches(node: Node, demand: Demand) -> bool:
    return node.level >= demand.level and _has_labels(node, demand)


def _has_labels(node: Node, demand: Demand) -> bool:
    return all(node.labels.get(label) == value for label, value in demand.where.items())


def fits(amounts: dict[str, int], demand: Demand) -> bool:
    return all(amounts.get(name, 0) >= amount for name, amount in demand.needs.items())


def can_take(node: Node, demand: Demand) -> bool:
    """Whether a node could run such a task, if not now."""
    return matches(node, demand) and fits(node.capacity, demand)


def room_of(node: Node, demand: Demand) -> int:
    """How many of such tasks a node could run if nothing else ran there."""
    shares = (node.capacity.get(name, 0) // amount for name, amount in demand.needs.items() if amount)
    return min((*shares, MOST_HELD))


class _Round:
    """One round of planning: what it has given away so far, beside the board that does not know of it yet."""

    def __init__(self, cache: SchedulerCache, now_ms: int, under_way: Iterable[Assignment]) -> None:
        self._cache = cache
        self._now_ms = now_ms
        self._ranking = cache.ranking.copy()
        self._ranks: dict[str, int] = {}
        self._free: dict[str, dict[str, int]] = {}
        self._given: defaultdict[str, int] = defaultdict(int)
        """Tasks for each node that the board does not know of yet."""
        self._reserved: set[str] = set()
        self._reservations = 0
        self._placed: defaultdict[tuple[str, bool], list[int]] = defaultdict(list)
        self._orders = {key: line.oldest_first() for key, line in cache.lines.items()}
        self._heads: list[tuple[int, int]] = []
        takers = sum(node.alive and not node.draining for node in cache.nodes.values()) or 1
        numbers = chain.from_iterable(line.members for line in cache.lines.values())
        waiting = sum(len(cache.queues[number].waiting) for number in islice(numbers, MOST_PLACED))
        self._level = (waiting + len(cache.places)) // takers
        """The number of tasks that each node would have if all had the same."""
        self._gone: defaultdict[int, set[int]] = defaultdict(set)
        """The tasks of each submission that wait on the board only, as they are under way."""
        for given in under_way:
            for task in given.tasks:
                if task not in cache.places and (queue := cache.queues.get(task >> NUMBER_BITS)) is not None:
                    self._gone[queue.number].add(task)
                    self._use(given.node, queue.demand, 1)
        for key in self._orders:
            self.line_up(key)

    # Who is next

    def line_up(self, key: LineKey) -> None:
        """Let the next one of a line take part; a line whose head found no room has no next one."""
        if (number := next(self._orders[key], None)) is not None:
            queue = self._cache.queues[number]
            urgency = queue.demand.priority + (self._now_ms - queue.since_ms) // AGEING_MS
            heapq.heappush(self._heads, (-urgency, number))

    def next_queue(self) -> Queue | None:
        if not self._heads:
            return None
        _, number = heapq.heappop(self._heads)
        return self._cache.queues[number]

    def most(self, queue: Queue) -> int:
        """How many of a submission may be placed in this round."""
        return max(0, queue.most() - len(self._gone.get(queue.number, ())))

    def wanted(self, queue: Queue, most: int) -> int:
        """The same, at most so many; of what belongs together only whole groups."""
        count = min(self.most(queue), most)
        return sum(map(len, self._groups(queue, count))) if (queue.demand.together or 1) > 1 else count

    def _groups(self, queue: Queue, count: int) -> Iterable[list[int]]:
        """The groups that wait, as many as have `count` tasks together. One lost alone comes back alone."""
        together = queue.demand.together or 1
        # Numbers begin with 1.
        for _, group in groupby(
            sorted(self._waiting(queue)), lambda task: ((task & 0xFFFFF) - 1) // together
        ):
            tasks = list(group)
            count -= len(tasks)
            if count < 0:
                return
            yield tasks

    def _waiting(self, queue: Queue) -> Iterable[int]:
        gone = self._gone.get(queue.number)
        return (task for task in queue.waiting if task not in gone) if gone else queue.waiting

    # Where to

    def place(self, queue: Queue, count: int) -> tuple[int, bool]:
        """Place up to `count` tasks of a submission; how many found room, and whether others found none."""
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
        """Place up to `count` tasks, on each node its share at once: it takes one message to tell it."""
        demand, avoid, placed = queue.demand, self._cache.avoid, 0
        tasks = list(islice(self._waiting(queue), count))
        while placed < count:
            name = self._node_for(tasks[placed], demand, aside)
            if not name:
                return placed, name is None
            share = self._level - len(self._cache.nodes[name].tasks)
            share = max(1, min(share, self._fitting(name, demand)))
            given = tasks[placed : placed + share]
            if not avoid.keys().isdisjoint(given):  # Each of these has its own place to go to.
                given = given[:1]
            self._use(name, demand, len(given))
            self._placed[name, not demand.ports] += given
            placed += len(given)
        return placed, False

    def _fitting(self, name: str, demand: Demand) -> int:
        """How many tasks that want this a node has room for."""
        free = self._free.get(name) or self._cache.nodes[name].free
        shares = (free.get(what, 0) // amount for what, amount in demand.needs.items() if amount)
        return min((*shares, self._places_left(name)))

    def _places_left(self, name: str) -> int:
        return MOST_HELD - len(self._cache.nodes[name].tasks) - self._given[name]

    def place_ahead(self, queue: Queue, placed: int, count: int) -> int:
        """Give nodes more of a submission than they have room for, after `placed` of it; how many."""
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
            and node.rests_until_ms <= self._now_ms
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
        """The best node with room, or `WAITS`, or None.

        Those without room go `aside`: no task of the same submission fits there.
        """
        avoided = self._cache.avoid.get(task)
        spared: Ranked | None = None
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
                spared = entry
            else:
                found = name
        if spared is not None:
            # It is not worth waiting for another one, unless this one could not even start it.
            can_start = not self._cache.nodes[spared.name].failed_starts
            if found is None and (can_start or not self._is_elsewhere(spared.name, demand)):
                return spared.name
            heapq.heappush(self._ranking, spared)
            return found or WAITS
        return found

    def _is_elsewhere(self, name: str, demand: Demand) -> bool:
        """Whether another node could take it, if not now."""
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
        # A number of its own, so that the entry of before is skipped wherever it is.
        rank = self._ranks[name] = self._ranks.get(name, node.rank) + 1
        heapq.heappush(self._ranking, Ranked(node.used(free), node.load, name, rank))

    def reserve(self, demand: Demand) -> None:
        """Keep nodes free that lack least for this demand, as many as it needs, for the rest of the round."""
        if self._reservations >= MOST_RESERVED or not self._heads:
            return
        lacks = sorted(
            (self._lack(node, demand), node.name)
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

    def _lack(self, node: Node, demand: Demand) -> float:
        free = self._free.get(node.name, node.free)
        return max(
            ((amount - free.get(name, 0)) / amount for name, amount in demand.needs.items() if amount),
            default=0.0,
        )

    def assignments(self) -> list[Assignment]:
        return [Assignment(node, tuple(tasks), start) for (node, start), tasks in self._placed.items()]


def explain(cache: SchedulerCache, now_ms: int, common: str | None = None) -> list[tuple[int, str]]:
    """Why submissions wait that no node could take, however long they wait; empty once one could.

    Only what is not noted yet: a cluster that is merely busy has nothing to note. `common` is a reason
    that applies to all submissions.
    """
    changed = (cache.queues[number] for number in cache.unexplained)
    found = [(queue.number, queue.blocked) for queue in changed if not queue.waits]
    for line in islice(cache.lines.values(), MOST_EXPLAINED):
        sentence = common
        for number in islice(line.members, MOST_EXPLAINED):
            queue = cache.queues[number]
            if now_ms - queue.since_ms < EXPLAIN_AFTER_MS:
                continue
            if sentence is None:
                sentence = obstacle(cache, queue.demand)
            if queue.explained != sentence:
                found.append((number, sentence))
    return found[:MOST_EXPLAINED]


def obstacle(cache: SchedulerCache, demand: Demand) -> str:
    """The need that no node meets, and which comes nearest; empty if one meets all."""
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
        more = f" and {len(names) - MOST_NAMED} more" if len(names) > MOST_NAMED else ""
        return (
            f"a node with feature level {demand.level}; upgrade {', '.join(names[:MOST_NAMED])}{more} "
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
    wanted, most = demand.needs[name], nearest.capacity.get(name, 0)
    return f"{amount_of(name, wanted)}; {nearest.name} is closest with {amount_of(name, most)}"


def _excess(node: Node, demand: Demand) -> tuple[float, str]:
    """How far the machine is from enough of what it lacks most, and the name of that."""
    return max((amount / (node.capacity.get(name, 0) or 0.5), name) for name, amount in demand.needs.items())
