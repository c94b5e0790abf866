"""Queues short tasks on busy nodes, because a round through the log takes longer than they do.

A node that runs short tasks gets about `PREFETCH_MS` of work that it may start on its own. If a task turns
out to be long, the node returns those queued behind it. Queued tasks take all capacity that becomes free, so
a node gets none while it could serve an earlier turn, or another principal's long tasks.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from itertools import islice

from raftos.scheduler.cache import PREFETCH_MS
from raftos.scheduler.draft import Draft
from raftos.scheduler.fit import count_fitting
from raftos.scheduler.index import Entry, Page
from raftos.scheduler.nodes import can_take
from raftos.scheduler.queues import Queue
from raftos.scheduler.search import Budget
from raftos.scheduler.turns import Turns
from raftos.state.domains.tasks import NUMBER_BITS

MAX_PREFETCH_FACTOR = 64
"""The limit on prefetched tasks, as a multiple of the node's capacity."""
MAX_SUBMISSIONS = 32
"""How many submissions one round prefetches from."""


def prefetch(draft: Draft, max_tasks: int, budget: Budget) -> None:
    """Add short tasks to a draft in which nothing else fits, until it has `max_tasks`."""
    cache = draft.cache
    short_rows: defaultdict[Page, int] = defaultdict(int)
    for entry in filter(None, map(cache.ready.entries.get, cache.short)):
        short_rows[entry.page] |= 1 << entry.row

    def head_of(page: Page) -> Entry | None:
        return page.first(draft.allowed(page, short_rows[page] & draft.open_rows(page)))

    nodes = _open_nodes(draft) if short_rows else []
    turns = Turns(cache, draft.now_ms, draft.held, map(head_of, short_rows), head_of)
    for entry in islice(iter(turns.next, None), MAX_SUBMISSIONS):
        queue = entry.queue
        slots = _slots(draft, entry.queue, nodes)
        if slots:
            _drop_contested_nodes(draft, queue, slots, short_rows, budget)
        _spread(draft, queue, slots, min(draft.placeable(queue), max_tasks - draft.count))
        short_rows[entry.page] ^= 1 << entry.row  # It has had its turn, and is a rival of the later ones.
        turns.update_share(queue.principal)


def _drop_contested_nodes(
    draft: Draft, queue: Queue, slots: dict[str, int], short_rows: defaultdict[Page, int], budget: Budget
) -> None:
    """Remove from `slots` the nodes that could run a waiting task which this submission must not delay."""
    cache = draft.cache
    for page in cache.ready.pages():
        rivals = draft.allowed(page, draft.open_rows(page) & ~short_rows[page])
        if page.principal == queue.principal:
            # Its owner's other submissions count only if they come earlier, or could preempt it.
            displacers = 0
            if queue.demand.preemptible:
                displacers = page.priority_gap.at_most(rivals, queue.priority_gap - 1)
            rivals = page.order.at_most(rivals, queue.order) | displacers
        if not rivals:
            continue
        for name in list(slots):
            if cache.fleet.possible.fits_any(page, rivals, name, budget):
                del slots[name]


def _open_nodes(draft: Draft) -> list[str]:
    """The nodes on which a task will end soon, and no room is promised to another."""
    cache = draft.cache
    closed = {*cache.holds, *draft.starting, *(cache.locations[task].node for task in cache.unstarted)}
    return [
        name
        for name in draft.rooms
        if name not in closed
        and (
            name in draft.with_short
            or any(task >> NUMBER_BITS in cache.short for task in cache.nodes[name].tasks)
        )
    ]


def _slots(draft: Draft, queue: Queue, nodes: list[str]) -> dict[str, int]:
    """How many more of the tasks may wait on each node."""
    cache = draft.cache
    slots = {}
    # If N such tasks run one after another in `PREFETCH_MS`, a node may prefetch N times its capacity.
    factor = min(MAX_PREFETCH_FACTOR, int(PREFETCH_MS / max(queue.estimated_ms or 0, 1)))
    closed = {
        name for name, reservation in draft.reserved.items() if reservation.submission != queue.submission
    }
    if queue.submission in cache.failures:
        closed |= {name for name in nodes if cache.failures.is_in_doubt(queue, name)}
    for name in nodes:
        node = cache.nodes[name]
        if name in closed or not can_take(node, queue.demand):
            continue
        room = draft.rooms[name]
        amounts = {resource: free + factor * node.capacity[resource] for resource, free in room.free.items()}
        count = min(room.slots, count_fitting(amounts, queue.demand))
        if count > 0:
            slots[name] = count
    return slots


def _spread(draft: Draft, queue: Queue, slots: dict[str, int], count: int) -> None:
    """Deal up to `count` tasks to the nodes, the least used first. Tasks that avoid a node are skipped."""
    nodes = sorted((draft.cache.nodes[name].used(draft.rooms[name].free), name) for name in slots)
    tasks_by_node: defaultdict[str, list[int]] = defaultdict(list)
    failures = draft.cache.failures
    for task in islice(draft.waiting(queue), count):
        if not nodes:
            break
        if task not in draft.cache.previous_node and not (failures and failures.retry_of(task)):
            used, name = heapq.heappop(nodes)
            tasks_by_node[name].append(task)
            if len(tasks_by_node[name]) < slots[name]:
                heapq.heappush(nodes, (used + 1, name))
    for name, tasks in tasks_by_node.items():
        draft.assign(name, queue, tasks)
