"""Work stealing: recalls queued tasks that would start sooner on another node.

| node                          | unstarted tasks that are recalled           |
|-------------------------------|---------------------------------------------|
| is draining or in backoff     | all                                         |
| has more tasks than fit       | as many as other nodes have capacity for    |
| has less capacity than before | those that it can never start               |
| is full, and an instance ends | all, so that its successor finds room       |
| is wanted by a principal      | those of all other principals               |
| is any node                   | those that their owner may no longer start  |

Free capacity that a pending task could use is left for that task. A recalled task is not moved directly: the
next round places it by the usual rules. If its node requests the start concurrently, the first command in the
log wins.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable

from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.fit import MAX_TASKS_PER_NODE, can_take, fits, matches
from raftos.scheduler.nodes import Node
from raftos.scheduler.queues import Shape
from raftos.scheduler.shares import Share
from raftos.state.domains.tasks import ASSIGNED, MAX_BULK, NUMBER_BITS, Demand

Attempt = tuple[int, int]

MAX_STOLEN = 100


def plan(cache: SchedulerCache, now_ms: int) -> list[Attempt]:
    """The unstarted attempts to take back from their nodes, so that they can start sooner elsewhere."""
    if not cache.ahead:
        return []
    recalled = [
        attempt
        for node in cache.nodes.values()
        if node.draining or node.rests_until_ms > now_ms
        for attempt in _not_started(cache, node)
    ]
    recalled += [
        attempt
        for node in cache.nodes.values()
        if node.too_large
        for attempt in _not_started(cache, node)
        if attempt[0] in node.too_large
    ]
    return (recalled + _steal_queued(cache, now_ms))[:MAX_STOLEN]


def out_of_turn(cache: SchedulerCache) -> list[Attempt]:
    """The unstarted attempts that would take another principal's turn, or break their owner's policies."""
    if not cache.ahead:
        return []
    waiting = _waiting(cache)
    is_wanted: dict[tuple[str, str], bool] = {}
    is_over = {principal: _is_over(share) for principal, share in cache.shares.items() if share.submissions}
    if not any(is_over.values()) and (len(is_over) == 1 or not waiting):
        return []
    recalled = []
    for task in cache.ahead:
        place, queue = cache.places[task], cache.queues[task >> NUMBER_BITS]
        node, principal = cache.nodes[place.node], queue.line.principal
        if (node.name, principal) not in is_wanted:
            is_wanted[node.name, principal] = min(node.free.values(), default=0) < 0 and any(
                owners != {principal} and can_take(node, demand) for demand, owners in waiting
            )
        # The rest of a group may be running already.
        if (is_over[principal] or is_wanted[node.name, principal]) and not queue.demand.together:
            recalled.append((task, place.attempt))
    return sorted(recalled)[:MAX_BULK]


def _is_over(share: Share) -> bool:
    return not share.has_grant or any(
        share.held.get(name, 0) > limit.amount for name, limit in share.limits.items()
    )


def _waiting(cache: SchedulerCache) -> list[tuple[Demand, set[str]]]:
    """The distinct demands of the tasks that wait only for capacity, each with their principals."""
    found: dict[Shape, tuple[Demand, set[str]]] = {}
    for queue in cache.contenders():
        found.setdefault(queue.line.shape, (queue.demand, set()))[1].add(queue.line.principal)
    return list(found.values())


def in_the_way_of_successors(cache: SchedulerCache, node: Node, ended: Iterable[int]) -> list[Attempt]:
    """The unstarted attempts that would take the resources of instances that have ended, or `ended` now."""
    holds = cache.holds.get(node.name, {}).values()
    if not holds and cache.instances.keys().isdisjoint(ended):
        return []
    if all(free >= sum(hold.demand.needs.get(name, 0) for hold in holds) for name, free in node.free.items()):
        return []
    places = ((task, cache.places[task]) for task in sorted(node.tasks - cache.instances.keys()))
    return [(task, place.attempt) for task, place in places if place.state == ASSIGNED]


def _steal_queued(cache: SchedulerCache, now_ms: int) -> list[Attempt]:
    """The attempts queued on full nodes that could move to idle nodes which no pending task can use."""
    full = [node for node in cache.nodes.values() if node.alive and min(node.free.values(), default=0) < 0]
    if not full:
        return []
    idle = [
        node
        for node in cache.nodes.values()
        if node.alive and not node.draining and node.rests_until_ms <= now_ms
        and min(node.free.values(), default=0) >= 0 and node.used(node.free) < 1
        and len(node.tasks) < MAX_TASKS_PER_NODE and node.name not in cache.holds
    ]  # fmt: skip
    waiting = [demand for demand, _ in _waiting(cache)]
    idle = [node for node in idle if not any(can_take(node, demand) for demand in waiting)]
    free = {node.name: node.free.copy() for node in idle}
    recalled: list[Attempt] = []
    for node in full:
        over = node.free.copy()
        for task, attempt in _not_started(cache, node):
            demand = cache.queues[task >> NUMBER_BITS].demand
            if demand.together:
                continue
            target = next(
                (each for each in idle if matches(each, demand) and fits(free[each.name], demand)), None
            )
            if target is None or min(over.values(), default=0) >= 0:
                break
            for name, amount in demand.needs.items():
                if name in over:
                    over[name] += amount
                free[target.name][name] = free[target.name].get(name, 0) - amount
            recalled.append((task, attempt))
    return recalled


def _not_started(cache: SchedulerCache, node: Node) -> list[Attempt]:
    """A node's unstarted attempts, newest first, because the older ones are likelier to start soon."""
    waiting = [(task, cache.places[task]) for task in node.tasks if cache.places[task].state == ASSIGNED]
    return [
        (task, place.attempt) for task, place in heapq.nlargest(MAX_STOLEN, waiting, key=lambda each: each[0])
    ]
