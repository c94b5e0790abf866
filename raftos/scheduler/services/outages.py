"""Tracks which services are down. Nothing is replicated, so a new leader starts again."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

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

    def observe(self, services: Sequence[ServiceView], nodes: Mapping[str, Node], now_ms: int) -> None:
        began_ms, down = {}, set()
        for service in services:
            record, since = service.record, healthy_since(service, nodes)
            is_wanted = service.externals if record.settings.mode == "external" else record.desired
            is_stable = any(now_ms - each >= WATCH_MS for each in since)
            # A rollout has its own deadline, and ends as failed or rolled back if it misses that.
            is_deploying = record.rollout.state == "running" and record.name not in self.down
            if is_wanted and not is_stable and not is_deploying:
                began_ms[record.name] = self._began_ms.get(record.name, now_ms)
                if now_ms - began_ms[record.name] >= DOWN_AFTER_MS and (
                    not since or record.name in self.down
                ):
                    down.add(record.name)
        self._began_ms, self.down = began_ms, down
