"""Chooses the preemptible tasks to stop so that waiting work can start, without I/O.

**Who may stop whom.** Each task has a `Standing`, whether it runs or waits. A waiting task displaces only
tasks with a later one. That changes no earlier standing, so tasks cannot displace each other in a loop. Work
that is not preemptible cannot be part of a loop, and has two more rights: a service's instance displaces any
preemptible task, and a submission with a reservation displaces those that borrowed reserved capacity.

**Claims.** The room that the victims free is kept for the displacing task until it is placed, so later passes
stop nothing more for it. A new leader renews the claims from the victims' marks.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from raftos.levels import PREEMPTION_SINCE
from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.draft import Draft
from raftos.scheduler.fit import count_fitting
from raftos.scheduler.index import Page
from raftos.scheduler.nodes import Claim, can_take
from raftos.scheduler.queues import Queue
from raftos.scheduler.shares import add_needs
from raftos.state.domains.tasks import MAX_BULK, NUMBER_BITS, STOPPING, Assignment, Demand, rank_of
from raftos.state.domains.tasks.preemption import Preempt

PREEMPT_AFTER_MS = 1_000
"""On a busy cluster, capacity often becomes free this soon."""

# A pass ends after this many submissions for which it finds no room, or this much work for the others.
MAX_FAILURES = 20
MAX_STEPS = 10_000

REFUSED_STEPS = 50
MIN_INTERVAL_S = 0.02
MAX_INTERVAL_S = 1.0
VISITED_PER_S = 1_000


class Standing(NamedTuple):
    """A place in the order of turns, in which waiting adds no priority. Lower goes first."""

    priority_gap: int
    share: float
    """What its owner holds, apart from this and later preemptible tasks."""
    order: int


class Standings:
    """The standings of waiting submissions during a round of placement."""

    def __init__(self, draft: Draft) -> None:
        self._draft = draft
        self._running: defaultdict[str, list[tuple[Queue, int]]] = defaultdict(list)
        """Each owner's preemptible submissions, with the number of their running tasks."""
        for number, count in Counter(
            task >> NUMBER_BITS for task in draft.cache.preemption.candidates
        ).items():
            queue = draft.cache.queues[number]
            self._running[queue.principal].append((queue, count))
        self._later: dict[int, dict[str, int]] = {}

    def of(self, queue: Queue) -> Standing:
        if (later := self._later.get(queue.number)) is None:
            later = self._later[queue.number] = {}
            self._draft.visits += len(self._running[queue.principal]) // 4
            for other, count in self._running[queue.principal]:
                if _key(other) > _key(queue):
                    add_needs(later, other.demand, count)
        held = {name: each - later.get(name, 0) for name, each in self._draft.held[queue.principal].items()}
        return Standing(queue.priority_gap, self._draft.cache.fleet.share(held), queue.order)


class Victim(NamedTuple):
    """A running task, or a whole group."""

    lost_work: float
    tasks: tuple[int, ...]
    nodes: tuple[str, ...]
    standing: Standing
    queue: Queue


MayStop = Callable[[Victim], bool]


def interval_s(cache: SchedulerCache, *, is_placement_due: bool) -> float:
    """The time between passes.

    Capacity that has become free may complete the room for a large task. So a pass precedes the placement,
    if it is cheap: otherwise a preemptible task would take that capacity, and be the next victim.
    """
    if not is_placement_due or len(cache.ready.shapes) < 2:
        return MAX_INTERVAL_S
    size = len(cache.preemption.candidates) + len(cache.active)
    return min(MAX_INTERVAL_S, MIN_INTERVAL_S + size / VISITED_PER_S)


def plan(
    cache: SchedulerCache,
    term: int,
    now_ms: int,
    in_flight: Iterable[Assignment] = (),
    may_launch: Callable[[int], bool] = lambda _: True,
) -> list[Preempt]:
    """Return the commands that stop victims, and update `cache.preemption.claims`.

    `may_launch` says whether the owner of a submission still has the rights and the budget for it.
    """
    if not (cache.preemption.candidates or cache.preemption.claims or cache.preemption.displacers):
        return []
    return [
        Preempt(term, by, tuple((task, cache.places[task].attempt) for task in tasks[at : at + MAX_BULK]))
        for by, tasks in _Pass(Draft(cache, now_ms, in_flight)).run(may_launch).items()
        for at in range(0, len(tasks), MAX_BULK)
    ]


class _Pass:
    """`_free` is what each node will have left once its preempted tasks have ended and all claims are met."""

    def __init__(self, draft: Draft) -> None:
        self._draft = draft
        self._cache = draft.cache
        self._share = draft.cache.fleet.share
        self._free = {name: room.free.copy() for name, room in draft.rooms.items()}
        self._victims: defaultdict[str, list[Victim]] = defaultdict(list)
        """By node, with the least work to lose first."""
        self._emptied: dict[str, dict[str, int]] = {}
        """What each node has left without any of its victims."""
        self._ranks: dict[str, tuple[list[tuple[int, int]], list[float]]] = {}
        """Each owner's preemptible tasks by `_key`, and its share up to each of them, and with all."""
        self._released: set[tuple[int, ...]] = set()
        self._gained: defaultdict[str, float] = defaultdict(float)
        self._lost: defaultdict[str, float] = defaultdict(float)
        """How claims and stops will change each owner's share."""
        self._claimed: Counter[int] = Counter()
        self._steps = 0
        self._result: defaultdict[str, list[int]] = defaultdict(list)

    def run(self, may_launch: Callable[[int], bool]) -> dict[str, list[int]]:
        """Return the tasks to stop, by the name of what displaces them."""
        cache = self._cache
        for task in cache.preemption.victims:
            self._use(cache.queues[task >> NUMBER_BITS], [cache.places[task].node], -1)
        cache.preemption.claims = list(filter(self._renew, cache.preemption.claims))
        displacers = cache.preemption.displacers - self._claimed.keys()
        cache.preemption.displacers = set()
        for queue in filter(None, map(cache.queues.get, sorted(displacers))):
            self._serve(queue, is_owed=True)
        if cache.ready or cache.holds:
            self._find_victims()
            self._serve_holds()
            failures = 0
            for queue in self._candidates():
                if may_launch(queue.number):
                    failures += not self._serve(queue)
                else:
                    self._steps += REFUSED_STEPS
                if failures == MAX_FAILURES or self._steps >= MAX_STEPS:
                    break
        return self._result

    # Accounting

    def _use(self, queue: Queue, nodes: Iterable[str], times: int) -> None:
        for name in nodes:
            self._steps += 1
            add_needs(self._draft.held[queue.principal], queue.demand, times)
            if name in self._free:
                add_needs(self._free[name], queue.demand, -times)

    def _release(self, victim: Victim, times: int) -> None:
        """Count a victim as stopped, or with -1 as running again."""
        (self._released.add if times > 0 else self._released.remove)(victim.tasks)
        self._use(victim.queue, victim.nodes, -times)

    def _stop(self, victims: list[Victim], by: str, owner: str) -> None:
        for victim in victims:  # A policy may hide the names of other users' services.
            is_hidden = by.startswith("service ") and victim.queue.principal != owner
            self._result["another user's service" if is_hidden else by] += victim.tasks
            self._lost[victim.queue.principal] += self._share(victim.queue.demand.needs) * len(victim.tasks)
            for name in set(victim.nodes):
                self._victims[name].remove(victim)

    def _unclaimed(self, queue: Queue) -> int:
        return queue.placeable() - len(self._draft.taken(queue)) - self._claimed[queue.number]

    def _renew(self, claim: Claim) -> bool:
        """Account for a claim, unless its tasks no longer wait or its room will not become free."""
        queue = self._cache.queues.get(claim.submission)
        if queue is None or self._unclaimed(queue) < len(claim.nodes):
            return False
        if any(name in queue.demand.exclude_nodes for name in claim.nodes):
            return False
        slots = Counter(claim.nodes).items()
        if any(count_fitting(self._free.get(name, {}), queue.demand) < count for name, count in slots):
            return False
        self._use(queue, claim.nodes, 1)
        self._claimed[queue.number] += len(claim.nodes)
        self._gained[queue.principal] += self._share(queue.demand.needs) * len(claim.nodes)
        return True

    # The order of running and waiting tasks

    def _find_victims(self) -> None:
        cache = self._cache
        groups: defaultdict[int, list[int]] = defaultdict(list)
        for task in cache.preemption.candidates:  # In the order of their starts.
            groups[task - rank_of(task, cache.queues[task >> NUMBER_BITS].demand.together or 1)].append(task)
        by_owner: defaultdict[str, list[tuple[Queue, list[int]]]] = defaultdict(list)
        for first, tasks in groups.items():
            queue = cache.queues[first >> NUMBER_BITS]
            by_owner[queue.principal].append((queue, tasks))
        self._emptied = {name: free.copy() for name, free in self._free.items()}
        for principal, running in by_owner.items():
            running.sort(key=lambda each: _key(each[0]))
            held = cache.shares[principal].held.copy()
            shares = []
            for queue, tasks in running:
                add_needs(held, queue.demand, -len(tasks))
            for queue, tasks in running:
                shares.append(self._share(held))
                if not any(
                    task in cache.preemption.victims or cache.places[task].state == STOPPING for task in tasks
                ):
                    self._add_victim(queue, tasks, shares[-1])
                    add_needs(held, queue.demand, len(tasks))
            self._ranks[principal] = [_key(queue) for queue, _ in running], [*shares, self._share(held)]
        for victims in self._victims.values():
            victims.sort(key=_cheapest)

    def _add_victim(self, queue: Queue, tasks: list[int], share: float) -> None:
        cache = self._cache
        nodes = tuple(cache.places[task].node for task in tasks)
        if all(cache.nodes[name].level >= PREEMPTION_SINCE for name in nodes):
            run_ms = sum(self._draft.now_ms - cache.preemption.candidates[task] + 1 for task in tasks)
            standing = Standing(queue.priority_gap, share, queue.order)
            victim = Victim(run_ms * self._share(queue.demand.needs), tuple(tasks), nodes, standing, queue)
            for name in nodes:
                add_needs(self._emptied.get(name, {}), queue.demand, 1)
            for name in set(nodes):
                self._victims[name].append(victim)

    def _standing(self, queue: Queue) -> Standing:
        """That of a submission's next task."""
        held = self._cache.shares[queue.principal].held
        keys, shares = self._ranks.get(queue.principal) or ([], [self._share(held)])
        share = shares[bisect_right(keys, _key(queue))] + self._gained[queue.principal]
        return Standing(queue.priority_gap, share, queue.order)

    def _rights(self, queue: Queue) -> MayStop:
        cache = self._cache
        own = self._standing(queue)
        is_lender = queue.number in cache.reserving and not queue.demand.preemptible

        def may_stop(victim: Victim) -> bool:
            priority_gap, share, order = victim.standing
            if queue.service or (is_lender and not cache.preemption.borrowers.isdisjoint(victim.tasks)):
                return True
            if victim.queue.principal == queue.principal:
                return (own.priority_gap, own.order) < (priority_gap, order)
            return own < (priority_gap, max(0, share - self._lost[victim.queue.principal]), order)

        return may_stop

    def _candidates(self) -> Iterator[Queue]:
        """Instances without a hold, and submissions with reservations. Then the others, by standing."""
        cache = self._cache
        for task in cache.instances.keys() - cache.places.keys():
            entry = cache.ready.entries.get(task >> NUMBER_BITS)
            if entry and cache.hold_for(task, entry.queue.demand.where["node"]) is None:
                yield entry.queue
        lenders = (cache.queues[number] for number in cache.reserving)
        yield from (queue for queue in lenders if not (queue.demand.preemptible or queue.service))
        yield from heapq.merge(*map(self._in_order, cache.ready.pages()), key=self._standing)

    def _in_order(self, page: Page) -> Iterator[Queue]:
        """One that gets no room stands for all of its size."""
        rows = page.since_ms.at_most(self._draft.open_rows(page), self._draft.now_ms - PREEMPT_AFTER_MS)
        while rows:
            entry = page.highest(rows)
            if not (is_instance := entry.queue.number << NUMBER_BITS in self._cache.instances):
                yield entry.queue
            is_served = is_instance or self._unclaimed(entry.queue) < entry.size
            rows ^= 1 << entry.row if is_served else page.shape.equal(rows, entry.shape)

    # Making room

    def _serve_holds(self) -> None:
        for name in sorted(self._cache.holds.keys() & self._free.keys()):
            for hold in self._cache.holds[name].values():
                victims = self._make_room(hold.demand, [name], 1, lambda _: True)
                self._stop(victims, f"service {hold.service}", hold.principal)
                add_needs(self._free[name], hold.demand, -1)

    def _serve(self, queue: Queue, *, is_owed: bool = False) -> bool:
        """Find room for a submission's tasks; False if there is too little.

        The room is claimed if it took victims, now or, if it `is_owed`, earlier.
        """
        demand = queue.demand
        claims = []
        has_room = True
        size = len(queue.next_group(self._draft.taken(queue))) if demand.together else 1
        closed = self._cache.failures.closed_to_next(queue, self._cache.fleet, self._draft.now_ms)
        names = self._free if self._unclaimed(queue) else ()
        nodes = [name for name in names if name not in closed and self._is_open(name, queue)]
        while has_room and 0 < size <= self._unclaimed(queue) and self._steps < MAX_STEPS:
            may_stop = self._rights(queue)
            steps = self._steps
            victims = self._fit_limits(queue, size, may_stop) + self._make_room(demand, nodes, size, may_stop)
            slots = (name for name in nodes for _ in range(count_fitting(self._free[name], demand)))
            claim = Claim(queue.number, tuple(islice(slots, size)))
            if has_room := len(claim.nodes) == size and self._is_allowed(queue, size) and self._renew(claim):
                by = f"service {queue.service}" if queue.service else f"task {queue.number}"
                self._stop(victims, by, queue.principal)
                self._steps += len(nodes) // 4
                claims.append(claim)
                is_owed |= bool(victims)
            else:
                for victim in victims:
                    self._release(victim, -1)
                self._steps = steps
        self._cache.preemption.claims += claims if is_owed else []
        return has_room

    def _is_open(self, name: str, queue: Queue) -> bool:
        """Whether a task may claim room on a node. Only a higher priority may delay a reservation."""
        cache = self._cache
        demand = queue.demand
        holder = cache.reservations[name].submission if name in cache.reservations else queue.number
        is_reserved = holder != queue.number and holder in cache.reserving
        may_pass = demand.preemptible or queue.service
        if is_reserved and not may_pass and cache.queues[holder].demand.priority >= demand.priority:
            return False
        return can_take(cache.nodes[name], demand)

    def _is_allowed(self, queue: Queue, size: int) -> bool:
        held = self._draft.held[queue.principal]
        return self._cache.shares[queue.principal].allowance(queue.demand, held) >= size

    def _fit_limits(self, queue: Queue, size: int, may_stop: MayStop) -> list[Victim]:
        """Release tasks of the same owner until its limits allow `size` more."""

        def release(victim: Victim, times: int) -> bool:
            self._release(victim, times)
            return self._is_allowed(queue, size)

        if self._is_allowed(queue, size):
            return []
        own = (each for each in self._on(self._victims) if each.queue.principal == queue.principal)
        return _fewest(filter(may_stop, own), release)

    def _make_room(self, demand: Demand, nodes: list[str], size: int, may_stop: MayStop) -> list[Victim]:
        """Release the victims that lose least work, so that `size` tasks fit; none if that is impossible."""
        counts = {name: count_fitting(self._free[name], demand) for name in nodes}
        total = sum(counts.values())

        def release(victim: Victim, times: int) -> bool:
            nonlocal total
            self._release(victim, times)
            for name in counts.keys() & victim.nodes:
                total -= counts[name]
                counts[name] = count_fitting(self._free[name], demand)
                total += counts[name]
            return total >= size

        most = {name: count_fitting(self._emptied.get(name, {}), demand) for name in nodes}
        if total >= size or sum(most.values()) < size:
            return []
        useful = [name for name in nodes if most[name] and self._victims[name]]
        best: list[Victim] = []
        for names in [useful] if size > 1 else ([name] for name in useful):
            if size > 1 or self._victims[names[0]][0].lost_work < _lost_work(best):
                victims = _fewest(filter(may_stop, self._on(names)), release)
                for victim in victims:
                    release(victim, -1)
                best = min(best, victims, key=_lost_work)
        for victim in best:
            release(victim, 1)
        return best

    def _on(self, nodes: Iterable[str]) -> Iterator[Victim]:
        """The victims on these nodes that still run when they are reached, the cheapest first."""
        victims = heapq.merge(*(self._victims[name] for name in nodes), key=_cheapest)
        return (each for each in victims if each.tasks not in self._released)


def _fewest(victims: Iterable[Victim], release: Callable[[Victim, int], bool]) -> list[Victim]:
    """Release victims until that is enough, and then spare those that are not needed, the last first."""
    released = []
    needed = []
    is_enough = False
    for victim in victims:
        released.append(victim)
        if is_enough := release(victim, 1):
            break
    for victim in reversed(released):
        if not release(victim, -1) and is_enough:
            release(victim, 1)
            needed.append(victim)
    return needed


def _key(queue: Queue) -> tuple[int, int]:
    """The order among the tasks of one owner."""
    return queue.priority_gap, queue.order


def _cheapest(victim: Victim) -> tuple[float, int]:
    return victim.lost_work, -victim.tasks[0]


def _lost_work(victims: list[Victim]) -> float:
    return sum(each.lost_work for each in victims) if victims else math.inf
