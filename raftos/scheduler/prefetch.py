"""Queues short tasks on busy nodes, because a round through the log takes longer than they do.

A node that runs short tasks gets about `AHEAD_MS` of work that it may start on its own. If a task turns out
to be long, the node returns those queued behind it. Queued tasks take all capacity that becomes free, so a
node gets none while it could serve an earlier turn, or another principal's long tasks.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from itertools import islice

from raftos.scheduler.cache import AHEAD_MS
from raftos.scheduler.draft import Draft
from raftos.scheduler.fit import count_fitting
from raftos.scheduler.index import Entry, Page
from raftos.scheduler.nodes import can_take
from raftos.scheduler.queues import Queue
from raftos.scheduler.search import Budget
from raftos.scheduler.turns import Turns
from raftos.state.domains.tasks import NUMBER_BITS

MAX_AHEAD = 64
"""The limit on tasks queued in advance, as a multiple of the node's capacity."""
MAX_SUBMISSIONS = 32


def prefetch(draft: Draft, most: int, budget: Budget) -> None:
    """Add tasks to a draft in which nothing else fits, until it has `most`."""
    cache = draft.cache
    short: defaultdict[Page, int] = defaultdict(int)
    for entry in filter(None, map(cache.ready.entries.get, cache.short)):
        short[entry.page] |= 1 << entry.row

    def head_of(page: Page) -> Entry | None:
        return page.first(draft.allowed(page, short[page] & draft.open_rows(page)))

    nodes = _open_nodes(draft) if short else []
    turns = Turns(cache, draft.now_ms, draft.held, map(head_of, short), head_of)
    for entry in islice(iter(turns.next, None), MAX_SUBMISSIONS):
        queue = entry.queue
        slots = _slots(draft, entry.queue, nodes)
        for page in cache.ready.pages() if slots else ():
            rivals = draft.allowed(page, draft.open_rows(page) & ~short[page])
            if page.principal == queue.principal:
                higher = (
                    page.priority_gap.at_most(rivals, queue.priority_gap - 1)
                    if queue.demand.preemptible
                    else 0
                )
                rivals = page.order.at_most(rivals, queue.order) | higher
            for name in list(slots) if rivals else ():
                if cache.fleet.possible.fits_any(page, rivals, name, budget):
                    del slots[name]
        _spread(draft, queue, slots, min(draft.placeable(queue), most - draft.count))
        short[entry.page] ^= 1 << entry.row
        turns.charged(queue.principal)


def _open_nodes(draft: Draft) -> list[str]:
    """The nodes on which a task will end soon, and no room is promised to another."""
    cache = draft.cache
    closed = {*cache.holds, *draft.starting, *(cache.places[task].node for task in cache.ahead)}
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
    times = min(MAX_AHEAD, int(AHEAD_MS / max(queue.usual_ms or 0, 1)))
    closed = {name for name, each in draft.reserved.items() if each.submission != queue.number}
    if queue.number in cache.failures:
        closed |= {name for name in nodes if cache.failures.is_in_doubt(queue, name)}
    for name in nodes:
        room = draft.rooms[name]
        if name not in closed and can_take(node := cache.nodes[name], queue.demand):
            ahead = {resource: free + times * node.capacity[resource] for resource, free in room.free.items()}
            if (count := min(room.slots, count_fitting(ahead, queue.demand))) > 0:
                slots[name] = count
    return slots


def _spread(draft: Draft, queue: Queue, slots: dict[str, int], count: int) -> None:
    nodes = sorted((draft.cache.nodes[name].used(draft.rooms[name].free), name) for name in slots)
    given: defaultdict[str, list[int]] = defaultdict(list)
    failures = draft.cache.failures
    for task in islice(draft.waiting(queue), count):
        if not nodes:
            break
        if task not in draft.cache.avoid and not (failures and failures.retry_of(task)):
            used, name = heapq.heappop(nodes)
            given[name].append(task)
            if len(given[name]) < slots[name]:
                heapq.heappush(nodes, (used + 1, name))
    for name, tasks in given.items():
        draft.assign(name, queue, tasks)
