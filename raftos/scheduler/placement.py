"""Task placement: a function from the scheduler cache to assignments, without I/O.

**Order.** `turns.py` orders submissions by priority and fair share, and `draft.py` chooses their nodes. Only
a submission that fits, or for which something can be reserved, gets a turn; `search.py` rules out the others
in bulk. A round ends when its budget is spent. It skips nothing, so the next round continues in the same
order.

**Large tasks.** Smaller tasks would starve a large task or a group by taking all capacity as it becomes free.
So after a few seconds, nodes are reserved for it, and take only tasks that can backfill (`reservations.py`).
Shares change while those nodes empty, so the submission keeps its turn in `cache.reserving`.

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
TURN_STEPS = 5
VISITS_PER_STEP = 4
RESERVE_AFTER_MS = 5_000
MAX_RESERVED = 2
"""Maximum submissions for which nodes are reserved in one round."""
TURNS_EACH = 4
"""In about how many turns a principal gets its part of the free capacity. Fewer are faster, but less even."""
FEW_SHAPES = 8


def plan(
    cache: SchedulerCache,
    now_ms: int,
    most: int = MAX_PLACED,
    under_way: Iterable[Assignment] = (),
    budget: Budget | None = None,
) -> list[Assignment]:
    """Return up to `most` assignments of tasks to nodes. If the budget is spent, more may fit.

    `under_way` lists the assignments of earlier rounds that are not known to be committed yet.
    """
    budget = budget or Budget(ROUND_STEPS)
    # Neither new submissions nor tasks that end may keep an unfinished search from ending.
    if not ((searched := cache.searched_rooms) or cache.ready.refresh()):
        return []
    draft = Draft(cache, now_ms, under_way)
    if cache.holds:
        _place_successors(draft, most)
    _place_replacements(draft, most)
    cache.preemption.claims = [
        claim for claim in cache.preemption.claims if not _place_claim(draft, claim, most)
    ]
    draft.rooms |= {
        name: old for name, old in searched.items() if name in draft.rooms and draft.rooms[name].covers(old)
    }
    rooms = draft.rooms.copy()
    with suppress(OutOfBudget):
        if _Round(draft, most, budget).run():
            cache.reservations = dict(draft.reserved)
            cache.withheld = draft.withheld
            prefetch(draft, most, budget)
    cache.preemption.borrowers |= draft.borrowers
    cache.searched_rooms = rooms if budget.is_spent and not draft.count else {}
    if searched:  # Another round must look at what has changed meanwhile.
        budget.limit = budget.steps
    return draft.assignments()


def plan_new(
    cache: SchedulerCache, now_ms: int, tasks: list[NewTask], in_flight: Iterable[tuple[NewTask, str]]
) -> list[tuple[NewTask, str]]:
    """Choose nodes for tasks that are not in the cache yet. Empty unless all of them can start."""
    draft = Draft(cache, now_ms)
    for task, node in in_flight:
        draft.charge_new(task, node)
    placed = [(task, name) for task in tasks if (name := draft.place_new(task))]
    return placed if len(placed) == len(tasks) else []


def _place_successors(draft: Draft, most: int) -> None:
    """Withhold the resources of ended instances, and give them to their successors."""
    cache = draft.cache
    holds = {node.name: list(cache.holds.get(node.name, {}).values()) for node in cache.fleet.nodes}
    for name, held in holds.items():
        for hold in held:
            draft.use(name, hold.demand, 1)
    queued = set()
    for task, service in cache.instances.items():
        if task in cache.places or (queue := cache.queues.get(task >> NUMBER_BITS)) is None:
            continue
        queued.add(service)
        name = queue.demand.where["node"]
        own = next((each for each in holds.get(name, ()) if each.service == service), None)
        if own is None or draft.count >= most or not draft.placeable(queue):
            continue
        draft.use(name, own.demand, -1)
        if name in draft.rooms and draft.rooms[name].count(queue):
            holds[name].remove(own)
            draft.assign(name, queue, [task])
        else:
            draft.use(name, own.demand, 1)
    # A hold also counts towards its owner's limits, until the successor itself is queued.
    for hold in chain.from_iterable(holds.values()):
        if hold.service not in queued:
            add_needs(draft.held[hold.principal], hold.demand, 1)


def _place_replacements(draft: Draft, most: int) -> None:
    """Serve the instances without a hold before all tasks, unless no task's end would let them start."""
    cache = draft.cache
    for task in cache.ready.replacements:
        queue = cache.queues.get(task >> NUMBER_BITS)
        if queue is None or not queue.placeable() or draft.taken(queue) or draft.count >= most:
            continue
        name = queue.demand.where["node"]
        share = cache.shares[queue.principal]
        if name not in draft.rooms or cache.hold_for(task, name) is not None:
            continue
        if not (cache.nodes[name].emptied.count(queue) and share.allowance(queue.demand, share.lasting)):
            continue
        if not draft.placeable(queue):
            draft.withheld[queue.principal].update(share.exceeded(queue.demand, draft.held[queue.principal]))
        elif draft.rooms[name].count(queue):
            draft.assign(name, queue, [task])
        else:
            draft.keep_room(name, queue, [task])


def _place_claim(draft: Draft, claim: Claim, most: int) -> bool:
    """Place a task or group in the room that its victims leave, or keep that room. True if it is settled."""
    queue = draft.cache.queues.get(claim.submission)
    slots = Counter(claim.nodes)
    if queue is None or not slots.keys() <= draft.rooms.keys():
        return True
    first = islice(draft.waiting(queue), 1)
    tasks = queue.next_group(draft.taken(queue)) if queue.demand.together else list(first)
    if len(tasks) != len(claim.nodes):
        return True
    may_start = min(draft.placeable(queue), most - draft.count) >= len(tasks)
    if may_start and all(draft.rooms[name].count(queue) >= count for name, count in slots.items()):
        for name, task in zip(claim.nodes, tasks, strict=True):
            draft.assign(name, queue, [task])
        return True
    for name in claim.nodes:
        draft.keep_room(name, queue, [])
    return False


class _Round:
    """Gives the submissions their turns."""

    def __init__(self, draft: Draft, most: int, budget: Budget) -> None:
        self._draft = draft
        self._cache = draft.cache
        self._most = most
        self._budget = budget
        self._reserved_for: list[Entry] = []
        self._passed: defaultdict[Page, int] = defaultdict(int)
        self._overdue_rows: dict[Page, int] = {}
        self._slots: dict[int, int] = {}
        self._begin_searches()
        pages = self._cache.ready.pages()
        heads = (page.first(_union(self._candidates(page))) for page in pages)
        self._turns = Turns(self._cache, draft.now_ms, draft.held, heads, self._head_of)

    def run(self) -> bool:
        """Return whether all turns were taken."""
        cache = self._cache
        draft = self._draft
        kept = list(filter(None, map(cache.ready.entries.get, cache.reserving)))
        while True:
            entry = self._turns.next()
            first = next((each for each in kept if self._turns.reaches_bar(each.queue)), None)
            if (entry := first or entry) is None:
                return True
            if entry.queue.demand.preemptible and (displacer := self._displacer_of(entry)):
                entry = displacer
                first = next((each for each in kept if each is displacer), None)
            queue = entry.queue
            before = draft.count
            size = len(queue.next_group(draft.taken(queue))) if queue.demand.together else 1
            if before + size > self._most:
                return False
            if first:
                kept = [each for each in kept if each is not first]
                self._take_kept_turn(entry, size)
            else:
                self._take_turn(entry, size)
            while draft.changed:
                self._free.set(*draft.changed.popitem())
            if draft.count > before:
                self._turns.charged(queue.principal)
                visits, draft.visits = draft.visits, 0
                self._budget.spend(TURN_STEPS + visits // VISITS_PER_STEP)

    # Whose turn it can be

    def _begin_searches(self) -> None:
        """Each number of reservations has its own searches, which the next round finds unchanged."""
        cache = self._cache
        draft = self._draft
        count = len(self._reserved_for)
        self._free = cache.searches["free", count].update(draft.rooms)
        self._reservable: Search | None = None
        self._overdue_rows.clear()
        draft.changed.clear()
        if count < MAX_RESERVED and len(cache.ready.shapes) > 1:
            rooms = {node.name: node.emptied for node in cache.fleet.nodes if node.name not in draft.reserved}
            self._reservable = cache.searches["reservable", count].update(rooms)

    def _candidates(self, page: Page) -> list[tuple[int, Search]]:
        """The rows that may reserve nodes, start, or reserve a limit, each with the search for it."""
        draft = self._draft
        if not (rows := draft.open_rows(page) & ~self._passed[page]):
            return []
        allowed = draft.allowed(page, rows)
        found = [(allowed & self._free.candidates(page), self._free)]
        if search := self._reservable:
            found.insert(0, (allowed & self._overdue(page) & search.candidates(page), search))
        if allowed != rows:
            share = self._cache.shares[page.principal]
            withheld = draft.withheld[page.principal]
            left = {
                name: each
                for name, each in share.left(draft.held[page.principal]).items()
                if name not in withheld
            }
            over = page.allowed(rows ^ page.allowed(rows, left), share.left(share.lasting))
            over = page.since_ms.at_most(over, draft.now_ms - RESERVE_AFTER_MS)
            found.append((over, self._cache.fleet.possible))
        return found

    def _overdue(self, page: Page) -> int:
        """The rows that have waited long enough for a reservation, unless an equal task has one."""
        if page not in self._overdue_rows:
            rows = page.since_ms.at_most(page.rows, self._draft.now_ms - RESERVE_AFTER_MS)
            for entry in self._reserved_for:
                rows ^= page.shape.equal(rows, entry.shape)
            self._overdue_rows[page] = rows
        return self._overdue_rows[page]

    def _head_of(self, page: Page) -> Entry | None:
        while entry := page.first(_union(candidates := self._candidates(page))):
            for rows, search in candidates:
                if rows >> entry.row & 1 and search.confirm(entry, self._budget):
                    return entry
        return None

    def _displacer_of(self, entry: Entry) -> Entry | None:
        """The submission that fits and has the best standing, if that is better than this one's."""
        if len(self._cache.ready.entries) == 1:
            return None
        best = entry
        # One that can only reserve nodes keeps its turn among equal priorities.
        max_gap = entry.queue.priority_gap - (0 if self._fits(entry) else 1)
        for page in self._cache.ready.pages():
            rival = self._highest_fitting(page, max_gap)
            if (
                rival
                and rival is not best
                and self._standings.of(rival.queue) < self._standings.of(best.queue)
            ):
                best = rival
        return None if best is entry else best

    def _highest_fitting(self, page: Page, max_gap: int) -> Entry | None:
        draft = self._draft
        draft.visits += 1
        rows = page.priority_gap.at_most(draft.open_rows(page) & ~self._passed[page], max_gap)
        rows = draft.allowed(page, rows)
        while rows := rows & self._free.candidates(page):
            if self._free.confirm(entry := page.highest(rows), self._budget):
                return entry
        return None

    @cached_property
    def _standings(self) -> Standings:
        return Standings(self._draft)

    # Taking turns

    def _take_kept_turn(self, entry: Entry, size: int) -> None:
        """Place one task or group of a submission that has kept its turn, or reserve its nodes again."""
        draft = self._draft
        queue = entry.queue
        is_short = not draft.taken(queue) and draft.placeable(queue) >= size and self._place(entry, size)
        if not (is_short and self._reserve(entry, size)):
            del self._cache.reserving[queue.number]

    def _take_turn(self, entry: Entry, size: int) -> None:
        draft = self._draft
        queue = entry.queue
        before = self._draft.count
        count = min(draft.placeable(queue), self._most - before)
        is_short = False
        if count >= size:
            wanted = max(size, self._turn_size(entry)) if count > size else size
            is_short = self._place(entry, min(count, wanted))
        else:  # Keep its owner's smaller tasks from using up the limit that it waits for.
            share = self._cache.shares[queue.principal]
            draft.withheld[queue.principal].update(share.exceeded(queue.demand, draft.held[queue.principal]))
        if is_short or draft.count == before:
            self._passed[entry.page] |= 1 << entry.row
        if is_short and self._reservable and self._overdue(entry.page) >> entry.row & 1:
            self._reserve(entry, size)

    def _place(self, entry: Entry, count: int) -> bool:
        """Return whether capacity ran out."""
        return not self._fits(entry) or self._draft.place(entry.queue, count)

    def _fits(self, entry: Entry) -> bool:
        is_candidate = bool(self._free.candidates(entry.page) >> entry.row & 1)
        return is_candidate and self._free.confirm(entry, self._budget)

    def _turn_size(self, entry: Entry) -> int:
        """How many tasks to place in a turn: one, unless there are no rivals or much capacity is free."""
        if not self._turns.rivals or self._has_room_for_all:
            return MAX_PLACED
        return self._free_slots(entry) // (TURNS_EACH * (self._turns.rivals + 1))

    @cached_property
    def _has_room_for_all(self) -> bool:
        ready = self._cache.ready
        is_small = len(ready.entries) <= MAX_PLACED and len(ready.shapes) <= FEW_SHAPES
        return is_small and all(
            self._free_slots(each) >= self._draft.unplaced for each in ready.entries.values()
        )

    def _free_slots(self, entry: Entry) -> int:
        """How many such tasks fitted when they were first counted. Counting stops once all would fit."""
        if entry.shape not in self._slots:
            slots = 0
            for room in self._draft.rooms.values():
                self._draft.visits += 1
                if (slots := slots + room.count(entry.queue)) >= self._draft.unplaced:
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
        if not (names := draft.reserve(entry.queue, size)):
            return False
        self._reserved_for.append(entry)
        self._passed[entry.page] |= 1 << entry.row
        if entry.queue.number in cache.reserving or self._holds_back_others(entry, names):
            cache.reserving.update({each.queue.number: None for each in self._reserved_for})
        self._begin_searches()
        return True

    def _holds_back_others(self, entry: Entry, names: list[str]) -> bool:
        """Whether smaller tasks could use the capacity that is already free on the reserved nodes."""
        for page in self._cache.ready.pages():
            rows = self._draft.allowed(page, self._draft.open_rows(page))
            rows ^= page.shape.equal(rows, entry.shape)
            if any(self._free.fits_any(page, rows, name, self._budget) for name in names):
                return True
        return False


def _union(candidates: Iterable[tuple[int, Search]]) -> int:
    union = 0
    for rows, _ in candidates:
        union |= rows
    return union
