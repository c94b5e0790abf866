"""Tracks which services are down. Nothing is replicated, so a new leader starts again."""

from __future__ import annotations

import math
from collections.abc import Mapping

from raftos.scheduler.nodes import Node
from raftos.scheduler.services.planner import WATCH_MS
from raftos.scheduler.services.view import ServiceView
from raftos.state.domains.tasks import RUNNING

DOWN_AFTER_MS = 30_000


def healthy_since(service: ServiceView, nodes: Mapping[str, Node]) -> list[int]:
    """When each instance in discovery became healthy; 0 for an external one."""
    return [0 for each in service.externals if each.phase == "healthy"] + [
        each.since_ms
        for each in service.instances
        if (each.phase, each.task_state) == ("healthy", RUNNING)
        and each.node in nodes
        and nodes[each.node].alive
    ]


class Outages:
    """An outage ends when an instance stays healthy for `WATCH_MS`, which one in a crash loop does not."""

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
        since = healthy_since(service, nodes)
        is_wanted = service.externals if record.settings.mode == "external" else record.desired
        is_stable = any(now_ms - each >= WATCH_MS for each in since)
        # A rollout has its own deadline, and ends as failed or rolled back if it misses that.
        is_deploying = record.rollout.state == "running" and not was_down
        if not is_wanted or is_stable or is_deploying:
            return math.inf
        self._began_ms[name] = began_ms
        if now_ms - began_ms < DOWN_AFTER_MS or (since and not was_down):
            return began_ms + DOWN_AFTER_MS
        self.down.add(name)
        return math.inf
