"""Work stealing: recalls queued tasks that would start sooner on another node.

| a node                      | of what was assigned to it and has not started |
|-----------------------------|------------------------------------------------|
| takes no more (`drain`)     | everything                                     |
| has more than it can run    | as much as other nodes have room for           |
| has less than it had        | what it can never start                        |

Room that somebody who waits could use is left to them.
Taken back is not moved: the next round places it, by the same rules as all others. If the node asks to start
it at the same moment, whichever comes first in the log counts.
"""

from __future__ import annotations

import heapq

from raftos.scheduler.cache import Node, SchedulerCache
from raftos.scheduler.placement import MOST_HELD, can_take, fits, matches
from raftos.state.domains.tasks import ASSIGNED, NUMBER_BITS

Attempt = tuple[int, int]

MOST_STOLEN = 100


def plan(cache: SchedulerCache, now_ms: int) -> list[Attempt]:
    """The attempts to take back."""
    if not cache.ahead:
        return []
    taken = [
        attempt
        for node in cache.nodes.values()
        if node.draining or node.rests_until_ms > now_ms
        for attempt in _not_started(cache, node)
    ]
    taken += [
        attempt
        for node in cache.nodes.values()
        if node.too_large
        for attempt in _not_started(cache, node)
        if attempt[0] in node.too_large
    ]
    return (taken + _ahead(cache, now_ms))[:MOST_STOLEN]


def _ahead(cache: SchedulerCache, now_ms: int) -> list[Attempt]:
    """Those who stand behind others, as far as there is room that nobody who waits could use."""
    full = [node for node in cache.nodes.values() if node.alive and min(node.free.values(), default=0) < 0]
    if not full:
        return []
    idle = [
        node
        for node in cache.nodes.values()
        if node.alive and not node.draining and node.rests_until_ms <= now_ms
        and min(node.free.values(), default=0) >= 0 and node.used(node.free) < 1
        and len(node.tasks) < MOST_HELD
    ]  # fmt: skip
    waiting = [cache.queues[next(iter(line.members))].demand for line in cache.lines.values()]
    idle = [node for node in idle if not any(can_take(node, demand) for demand in waiting)]
    room = {node.name: node.free.copy() for node in idle}
    taken: list[Attempt] = []
    for node in full:
        over = node.free.copy()
        for task, attempt in _not_started(cache, node):
            demand = cache.queues[task >> NUMBER_BITS].demand
            if demand.together:
                continue
            target = next(
                (each for each in idle if matches(each, demand) and fits(room[each.name], demand)), None
            )
            if target is None or min(over.values(), default=0) >= 0:
                break
            for name, amount in demand.needs.items():
                if name in over:
                    over[name] += amount
                room[target.name][name] = room[target.name].get(name, 0) - amount
            taken.append((task, attempt))
    return taken


def _not_started(cache: SchedulerCache, node: Node) -> list[Attempt]:
    """The latest first: the others are likelier to start in a moment."""
    waiting = [(task, cache.places[task]) for task in node.tasks if cache.places[task].state == ASSIGNED]
    return [
        (task, place.attempt)
        for task, place in heapq.nlargest(MOST_STOLEN, waiting, key=lambda each: each[0])
    ]
