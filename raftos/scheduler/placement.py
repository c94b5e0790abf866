"""Task placement: a function from the scheduler cache to assignments, without I/O.

**Order.** `turns.py` orders submissions by priority and fair share, and `draft.py` chooses their nodes. Only
a submission that fits, or for which something can be reserved, gets a turn; `search.py` rules out the others
in bulk. A round ends when its budget is spent. It skips nothing, so the next round continues in the same
order.

**Large tasks.** Smaller tasks would starve a large task or a group by taking all capacity as it becomes free.
So after a few seconds, nodes are reserved for it, and take only tasks that can backfill (`reservations.py`).
Shares change while those nodes empty, so the submission keeps its turn in `PlacementState.reserving`.

**Preemptible tasks** leave their turn to any submission that fits and could displace them.

**Service instances.** When an instance ends, its resources are held for its successor, which is placed first.
Replacements on other nodes come next, and keep what becomes free there until they fit. So do the tasks for
which others were preempted (`preemption.py`).
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from itertools import chain, islice

from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.draft import Draft
from raftos.scheduler.index import Entry, Page
from raftos.scheduler.nodes import Claim
from raftos.scheduler.preemption import Standings
from raftos.scheduler.prefetch import prefetch
from raftos.scheduler.search import Budget, OutOfBudget, Search
from raftos.scheduler.shares import add_needs
from raftos.scheduler.turns import Turns
from raftos.state.domains.tasks import NUMBER_BITS, Assignment
from raftos.state.domains.tasks.assign_new import NewTask

MAX_PLACED = 1_000
"""Maximum tasks placed per round; more would delay the other commands in the same log entry."""
ROUND_STEPS = 400
"""The `Budget` of a round. It is small, because the scheduler shares the event loop with Raft."""
TURN_STEPS = 5
"""What a turn that places tasks costs of that budget."""
VISITS_PER_STEP = 4
"""Considering this many nodes costs one more step."""
RESERVE_AFTER_MS = 5_000
"""How long a submission must have waited before nodes, or its owner's limits, are reserved for it."""
MAX_RESERVED = 2
"""Maximum submissions for which nodes are reserved in one round."""
TURNS_PER_PRINCIPAL = 4
"""In about how many turns a principal gets its part of the free capacity. Fewer are faster, but less even."""
FEW_SHAPES = 8
"""With up to this many different demands, a round checks whether all tasks fit, and need not take turns."""


def plan(
    cache: SchedulerCache,
    now_ms: int,
    max_tasks: int = MAX_PLACED,
    in_flight: Iterable[Assignment] = (),
    budget: Budget | None = None,
) -> list[Assignment]:
    """Return up to `max_tasks` assignments of tasks to nodes. If the budget is spent, more may fit.

    `in_flight` lists the assignments of earlier rounds that are not known to be committed yet.
    This assigns no task in the cache. It updates `cache.placement` and `cache.preemption` for the next round.
    """
    budget = budget or Budget(ROUND_STEPS)
    # If the last round ran out of budget in a search, continue with its index and its rooms. Otherwise a
    # stream of new submissions, or of tasks that end, could keep the search from ever finishing.
    searched_rooms = cache.placement.searched_rooms
    if not searched_rooms and not cache.ready.refresh():
        return []
    draft = Draft(cache, now_ms, in_flight)
    # Instances and tasks with a claim go first. All other submissions take turns in `_Round`.
    if cache.holds:
        _place_successors(draft, max_tasks)
    _place_replacements(draft, max_tasks)
    cache.preemption.retain_claims(lambda claim: not _place_claim(draft, claim, max_tasks))
    for name, old_room in searched_rooms.items():
        if name in draft.rooms and draft.rooms[name].covers(old_room):
            draft.rooms[name] = old_room
    rooms = draft.rooms.copy()
    with suppress(OutOfBudget):
        if _Round(draft, max_tasks, budget).run():
            cache.placement.record_round(dict(draft.reserved), draft.withheld)
            prefetch(draft, max_tasks, budget)
    cache.preemption.add_borrowers(draft.borrowers)
    is_search_unfinished = budget.is_spent and not draft.count
    cache.placement.record_search(rooms if is_search_unfinished else {})
    if searched_rooms:  # Report the budget as spent, so that another round sees what has changed meanwhile.
        budget.limit = budget.steps
    return draft.assignments()


def plan_new(
    cache: SchedulerCache, now_ms: int, tasks: list[NewTask], in_flight: Iterable[tuple[NewTask, str]]
) -> list[tuple[NewTask, str]]:
    """Choose nodes for tasks that are not in the cache yet. Empty unless all of them can start."""
    draft = Draft(cache, now_ms)
    for task, node in in_flight:
        draft.charge_new(task, node)
    placed = []
    for task in tasks:
        name = draft.place_new(task)
        if name:
            placed.append((task, name))
    return placed if len(placed) == len(tasks) else []


def _place_successors(draft: Draft, max_tasks: int) -> None:
    """Withhold the resources of ended instances, and give them to their successors."""
    cache = draft.cache
    holds = {node.name: list(cache.holds.get(node.name, {}).values()) for node in cache.fleet.nodes}
    for name, node_holds in holds.items():
        for hold in node_holds:
            draft.use(name, hold.demand, 1)
    queued_services = set()
    for task, service in cache.instances.items():
        queue = None if task in cache.locations else cache.queues.get(task >> NUMBER_BITS)
        if queue is None:
            continue
        queued_services.add(service)
        name = queue.demand.where["node"]
        service_hold = next((hold for hold in holds.get(name, ()) if hold.service == service), None)
        if service_hold is None or draft.count >= max_tasks or not draft.placeable(queue):
            continue
        # Free the held resources, and take them back if the successor still does not fit.
        draft.use(name, service_hold.demand, -1)
        if name in draft.rooms and draft.rooms[name].count(queue):
            holds[name].remove(service_hold)
            draft.assign(name, queue, [task])
        else:
            draft.use(name, service_hold.demand, 1)
    # A hold also counts towards its owner's limits, until the successor itself is queued.
    for hold in chain.from_iterable(holds.values()):
        if hold.service not in queued_services:
            add_needs(draft.held[hold.principal], hold.demand, 1)


def _place_replacements(draft: Draft, max_tasks: int) -> None:
    """Serve the instances without a hold before all tasks, unless no task's end would let them start."""
    cache = draft.cache
    for task in cache.ready.replacements:
        queue = cache.queues.get(task >> NUMBER_BITS)
        if queue is None or not queue.placeable() or draft.taken(queue) or draft.count >= max_tasks:
            continue
        name = queue.demand.where["node"]
        share = cache.shares[queue.principal]
        if name not in draft.rooms or cache.hold_for(task, name) is not None:
            continue
        if not (cache.nodes[name].emptied.count(queue) and share.allowance(queue.demand, share.long_lived)):
            continue
        if not draft.placeable(queue):
            draft.withheld[queue.principal].update(share.exceeded(queue.demand, draft.held[queue.principal]))
        elif draft.rooms[name].count(queue):
            draft.assign(name, queue, [task])
        else:
            draft.keep_room(name, queue, [task])


def _place_claim(draft: Draft, claim: Claim, max_tasks: int) -> bool:
    """Place a task or group in the room that its victims leave, or keep that room until they have ended.

    Return whether the claim can be dropped, because it is met or no longer applies.
    """
    queue = draft.cache.queues.get(claim.submission)
    slots = Counter(claim.nodes)
    if queue is None or not slots.keys() <= draft.rooms.keys():
        return True
    if queue.demand.together:
        tasks = queue.next_group(draft.taken(queue))
    else:
        tasks = list(islice(draft.waiting(queue), 1))
    if len(tasks) != len(claim.nodes):
        return True
    may_start = min(draft.placeable(queue), max_tasks - draft.count) >= len(tasks)
    if may_start and all(draft.rooms[name].count(queue) >= count for name, count in slots.items()):
        for name, task in zip(claim.nodes, tasks, strict=True):
            draft.assign(name, queue, [task])
        return True
    for name in claim.nodes:
        draft.keep_room(name, queue, [])
    return False


class _Round:
    """One round of placement. In each turn, a submission places some tasks or reserves what they need."""

    def __init__(self, draft: Draft, max_tasks: int, budget: Budget) -> None:
        self._draft = draft
        self._cache = draft.cache
        self._max_tasks = max_tasks
        self._budget = budget
        self._reserved_for: list[Entry] = []
        self._passed: defaultdict[Page, int] = defaultdict(int)
        """For each page, the rows that get no further turn in this round."""
        self._overdue_rows: dict[Page, int] = {}
        self._slots: dict[int, int] = {}
        """The results of `_free_slots`, by shape."""
        self._begin_searches()
        pages = self._cache.ready.pages()
        heads = (page.first(_union(self._candidates(page))) for page in pages)
        self._turns = Turns(self._cache, draft.now_ms, draft.held, heads, self._head_of)

    def run(self) -> bool:
        """Give turns until none is left, or the draft is full; return whether all were taken."""
        cache = self._cache
        draft = self._draft
        reserving = list(filter(None, map(cache.ready.entries.get, cache.placement.reserving)))
        while True:
            next_in_turn = self._turns.next()
            # A submission with reserved nodes has kept its turn, so it goes first whatever its owner's share.
            kept_turn = next(
                (other for other in reserving if self._turns.is_urgent_enough(other.queue)), None
            )
            entry = kept_turn or next_in_turn
            if entry is None:
                return True
            if entry.queue.demand.preemptible:
                # Starting it is pointless if a waiting task would then preempt it.
                displacer = self._displacer_of(entry)
                if displacer:
                    entry = displacer
                    kept_turn = next((other for other in reserving if other is displacer), None)
            queue = entry.queue
            placed_before = draft.count
            size = len(queue.next_group(draft.taken(queue))) if queue.demand.together else 1
            if placed_before + size > self._max_tasks:
                return False
            if kept_turn:
                reserving = [other for other in reserving if other is not kept_turn]
                self._take_kept_turn(entry, size)
            else:
                self._take_turn(entry, size)
            while draft.changed:
                self._free.set(*draft.changed.popitem())
            if draft.count > placed_before:
                self._turns.update_share(queue.principal)
                steps = TURN_STEPS + draft.visits // VISITS_PER_STEP
                draft.visits = 0
                self._budget.spend(steps)

    # Whose turn it can be

    def _begin_searches(self) -> None:
        """Prepare the searches for what fits now (`_free`), and what could reserve nodes (`_reservable`)."""
        cache = self._cache
        draft = self._draft
        # Each number of reservations has its own searches, which the next round finds unchanged.
        count = len(self._reserved_for)
        self._free = cache.placement.searches["free", count].update(draft.rooms)
        self._reservable: Search | None = None
        self._overdue_rows.clear()
        draft.changed.clear()
        # If all demands are equal, there are no smaller tasks to reserve nodes against.
        if count < MAX_RESERVED and len(cache.ready.shapes) > 1:
            rooms = {node.name: node.emptied for node in cache.fleet.nodes if node.name not in draft.reserved}
            self._reservable = cache.placement.searches["reservable", count].update(rooms)

    def _candidates(self, page: Page) -> list[tuple[int, Search]]:
        """Return the rows that may reserve nodes, start, or reserve a limit, each with its search."""
        draft = self._draft
        rows = draft.open_rows(page) & ~self._passed[page]
        if not rows:
            return []
        allowed = draft.allowed(page, rows)
        may_start = allowed & self._free.candidates(page)
        candidates = [(may_start, self._free)]
        if self._reservable:
            may_reserve = allowed & self._overdue(page) & self._reservable.candidates(page)
            candidates.insert(0, (may_reserve, self._reservable))
        if allowed != rows:
            # A row that exceeds a limit gets a turn to reserve it, unless another row has done so.
            share = self._cache.shares[page.principal]
            withheld = draft.withheld[page.principal]
            limits_left = share.left(draft.held[page.principal])
            unreserved = {name: amount for name, amount in limits_left.items() if name not in withheld}
            over_limit = rows ^ page.allowed(rows, unreserved)
            # That helps only if the owner's services and sessions leave enough of the limit.
            allowed_later = page.allowed(over_limit, share.left(share.long_lived))
            overdue = page.since_ms.at_most(allowed_later, draft.now_ms - RESERVE_AFTER_MS)
            candidates.append((overdue, self._cache.fleet.possible))
        return candidates

    def _overdue(self, page: Page) -> int:
        """The rows that have waited long enough for a reservation, unless an equal task has one."""
        if page not in self._overdue_rows:
            rows = page.since_ms.at_most(page.rows, self._draft.now_ms - RESERVE_AFTER_MS)
            for entry in self._reserved_for:
                rows ^= page.shape.equal(rows, entry.shape)
            self._overdue_rows[page] = rows
        return self._overdue_rows[page]

    def _head_of(self, page: Page) -> Entry | None:
        """Return the most urgent submission of a page that can start or reserve something."""
        while True:  # A failed `confirm` rules the row out, so each iteration has fewer candidates.
            candidates = self._candidates(page)
            entry = page.first(_union(candidates))
            if entry is None:
                return None
            for rows, search in candidates:
                if (rows >> entry.row) & 1 and search.confirm(entry, self._budget):
                    return entry

    def _displacer_of(self, entry: Entry) -> Entry | None:
        """Return the submission that fits and has the best `Standing`, if that is better than this one's."""
        if len(self._cache.ready.entries) == 1:
            return None
        best = entry
        max_gap = entry.queue.priority_gap
        if not self._fits(entry):  # One that can only reserve nodes keeps its turn among equal priorities.
            max_gap -= 1
        for page in self._cache.ready.pages():
            rival = self._highest_fitting(page, max_gap)
            if rival is None or rival is best:
                continue
            if self._standings.of(rival.queue) < self._standings.of(best.queue):
                best = rival
        return None if best is entry else best

    def _highest_fitting(self, page: Page, max_gap: int) -> Entry | None:
        """Return a page's submission of the highest priority that fits, up to a priority gap of `max_gap`."""
        draft = self._draft
        draft.visits += 1
        rows = draft.open_rows(page) & ~self._passed[page]
        rows = page.priority_gap.at_most(rows, max_gap)
        rows = draft.allowed(page, rows)
        rows &= self._free.candidates(page)
        while rows:
            entry = page.highest(rows)
            if self._free.confirm(entry, self._budget):
                return entry
            rows &= self._free.candidates(page)  # `confirm` has ruled out at least this row.
        return None

    @cached_property
    def _standings(self) -> Standings:
        return Standings(self._draft)

    # Taking turns

    def _take_kept_turn(self, entry: Entry, size: int) -> None:
        """Place one task or group of a submission that has kept its turn, or reserve its nodes again."""
        draft = self._draft
        queue = entry.queue
        if not draft.taken(queue) and draft.placeable(queue) >= size:
            is_out_of_room = self._place(entry, size)
            if is_out_of_room and self._reserve(entry, size):
                return
        self._cache.placement.end_turn(queue.submission)

    def _take_turn(self, entry: Entry, size: int) -> None:
        """Place some tasks of a submission, or reserve what it lacks. `size` tasks must start together."""
        draft = self._draft
        queue = entry.queue
        placed_before = self._draft.count
        count = min(draft.placeable(queue), self._max_tasks - placed_before)
        is_out_of_room = False
        if count >= size:
            if count > size:
                turn_size = max(size, self._turn_size(entry))
                count = min(count, turn_size)
            is_out_of_room = self._place(entry, count)
        else:  # Keep its owner's smaller tasks from using up the limit that it waits for.
            share = self._cache.shares[queue.principal]
            draft.withheld[queue.principal].update(share.exceeded(queue.demand, draft.held[queue.principal]))
        if is_out_of_room or draft.count == placed_before:
            self._passed[entry.page] |= 1 << entry.row
        if is_out_of_room and self._reservable and (self._overdue(entry.page) >> entry.row) & 1:
            self._reserve(entry, size)

    def _place(self, entry: Entry, count: int) -> bool:
        """Place up to `count` tasks of a submission; return whether capacity ran out."""
        if not self._fits(entry):
            return True
        return self._draft.place(entry.queue, count)

    def _fits(self, entry: Entry) -> bool:
        is_candidate = bool((self._free.candidates(entry.page) >> entry.row) & 1)
        return is_candidate and self._free.confirm(entry, self._budget)

    def _turn_size(self, entry: Entry) -> int:
        """How many tasks to place in a turn: one, unless there are no rivals or much capacity is free."""
        if not self._turns.rivals or self._has_room_for_all:
            return MAX_PLACED
        return self._free_slots(entry) // (TURNS_PER_PRINCIPAL * (self._turns.rivals + 1))

    @cached_property
    def _has_room_for_all(self) -> bool:
        ready = self._cache.ready
        is_small = len(ready.entries) <= MAX_PLACED and len(ready.shapes) <= FEW_SHAPES
        return is_small and all(
            self._free_slots(entry) >= self._draft.unplaced for entry in ready.entries.values()
        )

    def _free_slots(self, entry: Entry) -> int:
        """How many such tasks fitted when they were first counted. Counting stops once all would fit."""
        if entry.shape not in self._slots:
            slots = 0
            for room in self._draft.rooms.values():
                self._draft.visits += 1
                slots += room.count(entry.queue)
                if slots >= self._draft.unplaced:
                    break
            self._slots[entry.shape] = slots
        return self._slots[entry.shape]

    def _reserve(self, entry: Entry, size: int) -> bool:
        """Reserve nodes for this submission; False if there are too few."""
        cache = self._cache
        draft = self._draft
        if len(self._reserved_for) >= MAX_RESERVED:
            return False
        self._free.update(draft.rooms)
        names = draft.reserve(entry.queue, size)
        if not names:
            return False
        self._reserved_for.append(entry)
        self._passed[entry.page] |= 1 << entry.row
        # It keeps its turn in later rounds only once its reservation has held back another task.
        if entry.queue.submission in cache.placement.reserving or self._holds_back_others(entry, names):
            cache.placement.keep_turns(reserver.queue.submission for reserver in self._reserved_for)
        self._begin_searches()
        return True

    def _holds_back_others(self, entry: Entry, names: list[str]) -> bool:
        """Whether smaller tasks could use the capacity that is already free on the reserved nodes."""
        for page in self._cache.ready.pages():
            rows = self._draft.allowed(page, self._draft.open_rows(page))
            rows ^= page.shape.equal(rows, entry.shape)  # Leave out those with the same demand.
            if any(self._free.fits_any(page, rows, name, self._budget) for name in names):
                return True
        return False


def _union(candidates: Iterable[tuple[int, Search]]) -> int:
    union = 0
    for rows, _ in candidates:
        union |= rows
    return union
