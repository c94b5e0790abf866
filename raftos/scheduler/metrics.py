"""Prometheus metrics for nodes, GPUs and tasks. The leader exports them, since agents cannot be scraped."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from raftos.rpc.agents import Load
from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.shares import Holdings, add_needs
from raftos.state.domains.tasks import CORE, NUMBER_BITS, Demand

STANDARD_RESOURCES = ("cpu", "memory", "gpu")
MAX_RESOURCES = 64
"""Users choose the names of resources, so their number as labels is bounded."""

_GPU_METRICS = {
    "utilization_ratio": "The share of time in which the GPU was busy.",
    "memory_used_bytes": "GPU memory in use.",
    "memory_total_bytes": "GPU memory installed.",
    "temperature_celsius": "The GPU's temperature.",
    "power_watts": "The GPU's power draw.",
}


def _gauge(
    name: str, text: str, labels: str, samples: Iterable[tuple[tuple[str, ...], float | None]]
) -> Metric:
    family = GaugeMetricFamily(f"raftos_{name}", text, labels=labels.split())
    for values, sample in samples:
        if sample is not None:
            family.add_metric(values, sample)
    return family


def _amount(resource: str, amount: int) -> float:
    return amount / CORE if resource == "cpu" else amount


def load_metrics(loads: Mapping[str, Load]) -> Iterator[Metric]:
    """Yield the CPU and memory metrics, given the loads by node name."""
    for field, text in (
        ("cpu", "The share of the host's CPU in use."),
        ("memory", "The share of its memory in use."),
    ):
        samples = (((node,), getattr(load, field)) for node, load in loads.items())
        yield _gauge(f"node_{field}_ratio", text, "node", samples)


def gpu_metrics(loads: Mapping[str, Load]) -> Iterator[Metric]:
    gpus = {(node, gpu.uuid): gpu for node, load in loads.items() for gpu in load.gpus}
    for field, text in _GPU_METRICS.items():
        samples = ((key, getattr(gpu, field)) for key, gpu in gpus.items())
        yield _gauge(f"gpu_{field}", text, "node gpu", samples)


def node_metrics(cache: SchedulerCache, left: Container[str] = ()) -> Iterator[Metric]:
    """Yield the state and the resources of each node, except those that have `left` the cluster."""
    known = [node for node in cache.nodes.values() if node.is_known and node.name not in left]
    agents = [node for node in known if node.agent and not node.agent.endpoint]
    alive = (((node.name,), node.alive) for node in agents)
    yield _gauge("agent_up", "1 while an agent sends heartbeats.", "node", alive)
    yield _gauge("agents_down", "Agents that are down.", "", [((), sum(not node.alive for node in agents))])
    draining = (((node.name,), node.draining) for node in known)
    yield _gauge("node_draining", "1 while a node is drained.", "node", draining)
    drains = ((node.name, node.agent.drain) for node in known if node.agent and node.agent.drain)
    starts = (((name, drain.by, drain.reason), (drain.since_ms or 0) / 1000) for name, drain in drains)
    yield _gauge("node_drain_start_time_seconds", "When a node's drain began.", "node by reason", starts)
    unstarted: Counter[tuple[str, str]] = Counter()
    for task in cache.unstarted:
        for resource, amount in cache.queues[task >> NUMBER_BITS].demand.needs.items():
            unstarted[cache.locations[task].node, resource] += amount
    capacity = []
    reserved = []
    for node in known:
        if not node.alive:
            continue
        for resource, total in node.capacity.items():
            key = (node.name, resource)
            capacity.append((key, _amount(resource, total)))
            in_use = total - node.free[resource] - unstarted[key]  # Prefetching can take it above the total.
            reserved.append((key, _amount(resource, min(total, in_use))))
    yield _gauge(
        "node_capacity", "Resources offered to tasks: cores, bytes or units.", "node resource", capacity
    )
    yield _gauge("node_reserved", "Resources reserved by running tasks.", "node resource", reserved)


def task_metrics(cache: SchedulerCache, now_ms: int) -> Iterator[Metric]:
    states = {
        "pending": cache.stats.waiting_tasks + len(cache.delayed),
        "assigned": len(cache.unstarted),
        "running": len(cache.locations) - len(cache.unstarted),
    }
    yield _gauge(
        "tasks", "Unfinished tasks.", "state", (((state,), count) for state, count in states.items())
    )
    yield _gauge("sessions", "Pending and running sessions.", "", [((), cache.stats.sessions)])
    ended = CounterMetricFamily("raftos_tasks_ended", "Tasks that ended under this leader.", labels=["state"])
    for state in ("succeeded", "failed", "cancelled"):
        ended.add_metric([state], cache.stats.ended[state])
    yield ended
    yield HistogramMetricFamily(
        "raftos_task_wait_seconds",
        "Time from submission to the start of an attempt.",
        buckets=cache.stats.waits.cumulative(),
        sum_value=cache.stats.waits.sum_s,
    )
    needed = dict.fromkeys(STANDARD_RESOURCES, 0)
    oldest_ms = now_ms
    for needs, since_ms in _waiting_for_capacity(cache):
        oldest_ms = min(oldest_ms, since_ms)
        for resource, amount in needs.items():
            if resource in needed or (amount and len(needed) < MAX_RESOURCES):
                needed[resource] = needed.get(resource, 0) + amount
    demand = (((resource,), _amount(resource, amount)) for resource, amount in needed.items())
    yield _gauge("pending_resources", "Resources needed by tasks that wait for capacity.", "resource", demand)
    oldest_s = (now_ms - oldest_ms) / 1000
    yield _gauge(
        "oldest_pending_seconds", "Age of the oldest task that waits for capacity.", "", [((), oldest_s)]
    )


def _waiting_for_capacity(cache: SchedulerCache) -> Iterator[tuple[dict[str, int], int]]:
    """Yield, for each page, the needs of the tasks that more capacity would start, and the oldest's time.

    A new node would not start a task that is pinned to another, so that counts only with its time.
    """
    held = Holdings(cache.shares)
    for page in cache.ready.pages():
        share = cache.shares[page.principal]
        owner_held = held[page.principal]
        if not share.has_grant:
            continue
        rows = page.allowed(page.rows, share.left(owner_held))
        if not rows:
            continue
        needs: dict[str, int] = {}
        for totals in page.unpinned.values():  # A limit admits only a part of the tasks that it applies to.
            fractions = (
                max(0, left) / totals[name] for name, left in share.left(owner_held).items() if name in totals
            )
            fraction = min((1, *fractions))
            admitted = Demand(needs={name: round(total * fraction) for name, total in totals.items()})
            add_needs(owner_held, admitted, 1)
            add_needs(needs, admitted, 1)
        oldest = page.entries[page.since_ms.lowest(rows)]
        yield needs, oldest.queue.since_ms
