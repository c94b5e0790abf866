"""Tracks which services are down. Nothing is replicated, so a new leader starts again."""

from __future__ import annotations

import math
from collections.abc import Mapping

from raftos.scheduler.nodes import Node
from raftos.scheduler.services.planner import WATCH_MS
from raftos.scheduler.services.view import ServiceView
from raftos.state.domains.tasks import RUNNING

DOWN_AFTER_MS = 30_000
"""How long an outage lasts before the service counts as down, so that a restart raises no alarm."""


def healthy_since(service: ServiceView, nodes: Mapping[str, Node]) -> list[int]:
    """When each instance in discovery became healthy; 0 for an external one."""
    times_ms = [0 for external in service.externals if external.phase == "healthy"]
    for instance in service.instances:
        is_healthy = instance.phase == "healthy" and instance.task_state == RUNNING
        if is_healthy and instance.node in nodes and nodes[instance.node].alive:
            times_ms.append(instance.since_ms)
    return times_ms


class Outages:
    """The services that have no stable instance, and since when.

    An outage ends when an instance stays healthy for `WATCH_MS`, which one in a crash loop does not.
    """

    def __init__(self) -> None:
        self._began_ms: dict[str, int] = {}
        self.down: set[str] = set()

    def observe(
        self, name: str, service: ServiceView | None, nodes: Mapping[str, Node], now_ms: int
    ) -> float:
        """Update one service, which is None once it is removed. Returns when it may become down."""
        began_ms = self._began_ms.pop(name, now_ms)
        was_down = name in self.down
        self.down.discard(name)
        if service is None:
            return math.inf
        record = service.record
        healthy_times_ms = healthy_since(service, nodes)
        is_wanted = service.externals if record.settings.mode == "external" else record.desired
        is_stable = any(now_ms - since_ms >= WATCH_MS for since_ms in healthy_times_ms)
        # A rollout has its own deadline, and ends as failed or rolled back if it misses that.
        is_deploying = record.rollout.state == "running" and not was_down
        if not is_wanted or is_stable or is_deploying:
            return math.inf
        self._began_ms[name] = began_ms
        may_be_recovering = bool(healthy_times_ms) and not was_down
        if now_ms - began_ms < DOWN_AFTER_MS or may_be_recovering:
            return began_ms + DOWN_AFTER_MS
        self.down.add(name)
        return math.inf
