"""Explains why submissions are pending: no node fits, their owner is at a limit, or others go first."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator
from itertools import islice

from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.fit import fits, has_labels, matches, room_of
from raftos.scheduler.nodes import Node, Reservation
from raftos.scheduler.queues import DemandKey, Shape
from raftos.scheduler.turns import Turns
from raftos.state.domains.tasks import NUMBER_BITS, Demand, amount_of

EXPLAIN_AFTER_MS = 1_000
MAX_EXPLAINED = 100
MAX_POSITION = 1_000
EXACT_POSITIONS = 20
"""Later positions are rounded, so that a moving queue writes few of them to the log."""
MAX_NAMED = 5


def explain(
    cache: SchedulerCache, now_ms: int, common: str | None = None, ahead_ms: int = 0
) -> list[tuple[int, str]]:
    """Explain why submissions wait, as (submission, reason) for changed reasons only.

    `common` is a reason that applies to all submissions. The wall clock is `ahead_ms` ahead of cluster time.
    """
    changed = (cache.queues[number] for number in cache.unexplained)
    found = {queue.number: queue.blocked for queue in changed if not queue.waits}
    obstacles: dict[Shape, str] = {}
    reasons: list[tuple[int, str]] = []
    in_line: list[DemandKey] = []
    for key, demand_queue in islice(cache.demand_queues.items(), MAX_POSITION):
        demand = cache.queues[demand_queue.order[0]].demand
        if key.shape not in obstacles:
            if len(obstacles) == MAX_EXPLAINED:
                continue
            obstacles[key.shape] = obstacle(cache, demand)
        if reason := common or obstacles[key.shape] or cache.shares[key.principal].obstacle(demand):
            reasons += ((number, reason) for number in islice(demand_queue.oldest_first(), MAX_EXPLAINED))
        else:
            in_line.append(key)
    for number, reason in (*reasons, *_positions(cache, now_ms, in_line, ahead_ms)):
        queue = cache.queues[number]
        if now_ms - queue.since_ms >= EXPLAIN_AFTER_MS and (queue.explained != reason or number in found):
            found[number] = reason
    return list(islice(found.items(), MAX_EXPLAINED))


def _positions(
    cache: SchedulerCache, now_ms: int, keys: Iterable[DemandKey], ahead_ms: int
) -> Iterator[tuple[int, str]]:
    """Number the submissions in the order in which each would start its next task if no task ended."""
    turns = Turns(cache, now_ms, keys)
    reserved = {name: each for name, each in cache.reservations.items() if each.submission in cache.reserving}
    own = {each.submission: each for each in reserved.values()}
    in_the_way: dict[Shape, Reservation | None] = {}
    for position, queue in enumerate(islice(iter(turns.next, None), MAX_POSITION), 1):
        turns.charge(queue, queue.placeable())
        turns.advance(queue)
        shown = (
            position if position <= EXACT_POSITIONS else f"about {round(position, 1 - len(str(position)))}"
        )
        # An instance with a reason stays on its node, but one that only waits for capacity should move.
        is_instance = queue.number << NUMBER_BITS in cache.instances
        if (shape := queue.line.shape) not in in_the_way:
            nodes = (cache.nodes[name] for name in reserved)
            idle = (node for node in nodes if fits(node.free, queue.demand) and matches(node, queue.demand))
            in_the_way[shape] = next((reserved[node.name] for node in idle), None)
        reason = f"free capacity; its position in the queue is {shown}"
        if reservation := own.get(queue.number) or in_the_way[shape]:
            reason += _describe(reservation, queue.number, ahead_ms)
        yield queue.number, "" if is_instance else reason


def _describe(reservation: Reservation, waiting: int, ahead_ms: int) -> str:
    is_own = reservation.submission == waiting
    text = "; nodes are reserved for " + ("it" if is_own else f"task {reservation.submission}")
    if reservation.start_ms < math.inf:
        minute = time.gmtime(math.ceil((reservation.start_ms + ahead_ms) / 60_000) * 60)
        text += time.strftime(" until %Y-%m-%d %H:%M UTC at the latest", minute)
    limit = "that ends before then" if reservation.slots else "of up to 10m"
    return text if is_own else f"{text}, but take tasks with a --time-limit {limit}"


def obstacle(cache: SchedulerCache, demand: Demand) -> str:
    """Describe the requirement that no node meets, with the closest node; empty if a node meets all."""
    alive = [node for node in cache.nodes.values() if node.alive and not node.draining]
    if not alive:
        return "a node that accepts tasks; none is available"
    matching = [node for node in alive if has_labels(node, demand)]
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
