"""Builds queues in which a group reserves nodes, and reports what starts or waits."""

from itertools import chain

from raftos.scheduler import placement
from raftos.state.domains.tasks import Spec
from tests.unit.scheduler.planned import explain
from tests.unit.scheduler.task_mix import MINUTE_MS

DAY = 24 * 60


def spec(cores, minutes=None, **more):
    return Spec(
        ("true",), needs={"cpu": int(cores * 1000)}, time_limit_ms=minutes and minutes * MINUTE_MS, **more
    )


def started(cluster):
    return sorted(chain(*cluster.round().values()))


def blocked_group(cluster, minutes):
    """A group waits for four nodes, each with one small task. Returns the group and those tasks."""
    for number in range(4):
        cluster.node(f"n{number}", cores=4)
    cluster.submit(spec(1, minutes), count=4)
    running = cluster.round()
    group = cluster.submit(spec(3.5), count=4, together=4)
    cluster.now_ms += placement.RESERVE_AFTER_MS
    return group, running


def reasons(cluster):
    return {str(number): text for number, text in explain(cluster.cache, cluster.now_ms + 1000)}
