"""Takes back the attempts that are assigned to a node, but cannot start there now.

A task with ports is assigned before it may start. The next round places a recalled task by the usual rules.
If its node requests the start concurrently, the first command in the log wins. A node returns prefetched
short tasks itself (`agent/attempts.py`).
"""

from __future__ import annotations

from itertools import islice

from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.fit import fits
from raftos.state.domains.tasks import MAX_BULK, NUMBER_BITS


def plan(cache: SchedulerCache, now_ms: int) -> list[tuple[int, int]]:
    """The attempts to recall, as (task, attempt), among the next `MAX_BULK` that have not started."""
    recalled = []
    for task in list(islice(cache.unstarted, MAX_BULK)):
        cache.move_unstarted_to_end(task)  # The next round continues with the others.
        location = cache.locations[task]
        queue = cache.queues[task >> NUMBER_BITS]
        node = cache.nodes[location.node]
        share = cache.shares[queue.principal]
        demand = queue.demand
        # The service planner decides which instances may start on a drained node.
        is_drained = node.draining and task not in cache.instances
        is_unusable = is_drained or node.backoff_until_ms > now_ms or not fits(node.capacity, demand)
        # Both already count this task, so a negative amount means that it does not fit.
        balances = (node.free, share.left(share.held))
        is_overcommitted = any(
            amount and balance.get(name, 0) < 0
            for name, amount in demand.needs.items()
            for balance in balances
        )
        # The rest of a group may be running already.
        if is_unusable or ((is_overcommitted or not share.has_grant) and not demand.together):
            recalled.append((task, location.attempt))
    return recalled
