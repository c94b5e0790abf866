"""A seeded mix of long, short and grouped tasks with time limits, placed in virtual time."""

import heapq
import math
import random
from typing import NamedTuple

from raftos.scheduler.fit import fits
from raftos.state.domains.tasks import CORE, NUMBER_BITS, RUNNING, Spec, name_of

MINUTE_MS = 60_000
CORES = 8


class Outcome(NamedTuple):
    utilization: float
    """The share of the cores in use, while a waiting task would fit on some node."""
    promises: int
    """How many groups were first in line with a known start."""
    late: int


def submit_any(cluster, rng):
    kind = rng.choices(["short", "long", "group"], [70, 25, 5])[0]
    minutes = rng.randint(*{"short": (1, 10), "long": (60, 240), "group": (30, 120)}[kind])
    cores = rng.choice({"short": [1, 1, 2], "long": [1, 2, 4], "group": [6, 7, 8]}[kind])
    spec = Spec(("true",), needs={"cpu": cores * CORE}, time_limit_ms=minutes * MINUTE_MS)
    size = rng.randint(2, 4)
    cluster.submit(spec, **({"count": size, "together": size} if kind == "group" else {}))


def run_mix(cluster, seed, *, nodes, waiting, count):
    """Keep `waiting` submissions pending until `count` tasks have ended, after 50 to 100 % of their limit."""
    rng, cache = random.Random(seed), cluster.cache
    for number in range(nodes):
        cluster.node(f"n{number}", CORES)
    ends, started, promised, late, used, total = [], set(), {}, set(), 0, 0
    for _ in range(count):
        for _ in range(waiting - sum(bool(each.waiting) for each in cache.queues.values())):
            submit_any(cluster, rng)
        cluster.round()
        first = next(iter(cache.placement.reservations.values()), None)
        if first and first.start_ms < math.inf and cache.queues[first.submission].demand.together:
            promised[first.submission] = min(first.start_ms, promised.get(first.submission, math.inf))
        running = {task for task, place in cache.locations.items() if place.state == RUNNING}
        for task in sorted(running - started):
            queue = cache.queues[task >> NUMBER_BITS]
            share = random.Random(seed * 10**6 + queue.submission).uniform(0.5, 1)
            heapq.heappush(ends, (cluster.now_ms + int(queue.limit_ms * share), task))
        started = running
        end_ms, task = heapq.heappop(ends)
        pending = [each for each in cache.queues.values() if each.waiting]
        late |= {each.submission for each in pending if end_ms > promised.get(each.submission, math.inf)}
        step_ms = max(0, end_ms - cluster.now_ms)
        if any(fits(node.free, each.demand) for each in pending for node in cache.nodes.values()):
            used += step_ms * sum(cache.queues[each >> NUMBER_BITS].demand.needs["cpu"] for each in running)
            total += step_ms * nodes * CORES * CORE
        cluster.now_ms += step_ms
        cluster.end(cache.locations[task].node, name_of(task), cache.locations[task].attempt, exit_code=0)
    return Outcome(used / total, len(promised), len(late))
