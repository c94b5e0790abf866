"""Decides which services a round plans, so that its work follows what changed. No I/O.

| a service is planned                       | when                                                        |
|--------------------------------------------|-------------------------------------------------------------|
| in the next rounds                         | it, its tasks, a node, a volume or access rights changed    |
| at every tick                              | it is in transition, or an instance fails its check         |
| at its deadline                            | a rollout can time out, a backoff ends, or it becomes down  |
| a few at every tick                        | it waits for room or for its owner's budget, and work ended |
| a few every `SWEEP_MS`                     | always, because a token expires without an event            |
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from itertools import islice

from raftos.scheduler.heartbeats import HeartbeatTracker
from raftos.scheduler.services.planner import MAX_LAUNCHES, MOVE_PENDING_AFTER_MS, WATCH_MS, backoff_ms
from raftos.scheduler.services.view import Instance, ServiceView
from raftos.state.domains.tasks import PENDING, RUNNING
from raftos.state.events import EventBatch

ROUND_STEPS = 4_000
"""A step is one look at a node."""
SERVICE_STEPS = 50
INSTANCE_STEPS = 5
RETRIED_PER_TICK = 20
SWEEP_MS = 2_000
SWEPT = 8
FREEING_EVENTS = (b"tasks.ended", b"tasks.returned", b"services.changed", b"ledger.")


class Agenda:
    def __init__(self, tracker: HeartbeatTracker) -> None:
        self._tracker = tracker
        self._cache = tracker.cache
        self.views: dict[str, ServiceView] = {}
        """All services; the one that was read longest ago comes first."""
        self.due: dict[str, None] = {}
        self._deadlines: dict[str, float] = {}
        self._waiting: dict[str, int] = {}
        """The count of changes at which each service that waits was last planned, in ascending order."""
        self._conditions: object = None
        self._has_holds = False
        self._swept_ms = self._changes_read = 0
        self._changes = 0
        """Grows whenever room or budget may have become free."""

    def follow(self, batch: EventBatch) -> None:
        self._changes += any(marker in batch.body for marker in FREEING_EVENTS)

    def add(self, names: Iterable[str]) -> None:
        self.due.update(dict.fromkeys(names))

    def tick(self, now_ms: int, conditions: object) -> None:
        """Add the services whose time has come. `conditions` concern all of them."""
        changes = self._changes_read = self._changes
        if conditions != self._conditions:
            self._conditions = conditions
            self.add(self.views)
        self.add(name for name, at_ms in self._deadlines.items() if at_ms <= now_ms)
        self.add(name for name, seen in islice(self._waiting.items(), RETRIED_PER_TICK) if seen != changes)
        failing = (task for task, report in self._tracker.instance_reports().items() if not report.healthy)
        self.add(filter(None, map(self._cache.instances.get, failing)))
        if now_ms - self._swept_ms >= SWEEP_MS:
            self._swept_ms = now_ms
            self.add(islice(self.views, SWEPT))

    def next_round(self) -> list[str]:
        """The due services that fit into the budget of one round, and at least one."""
        names = []
        steps = 0
        for name in self.due:
            if steps >= ROUND_STEPS:
                break
            names.append(name)
            steps += SERVICE_STEPS
            if view := self.views.get(name):
                running = sum(
                    (each.task_state, each.version) == (RUNNING, view.record.target)
                    for each in view.instances
                )
                searches = 1 + min(MAX_LAUNCHES, max(0, view.record.desired - running))
                steps += INSTANCE_STEPS * len(view.instances) + searches * len(self._cache.fleet.nodes)
        return names

    def update(self, names: Iterable[str], views: Iterable[ServiceView]) -> None:
        """These services were read. Those without a view no longer exist."""
        self._has_holds = bool(self._cache.holds)
        for name in names:
            self.views.pop(name, None)
        self.views.update({view.record.name: view for view in views})

    def planned(self, names: Iterable[str], now_ms: int, deadlines: Mapping[str, float]) -> None:
        """Decide when to plan these services again; at the latest by their `deadlines`."""
        # This round may have released holds, which is no event.
        self._changes += self._has_holds
        holders = {hold.service for held in self._cache.holds.values() for hold in held.values()}
        for name in names:
            self.due.pop(name, None)
            self._deadlines.pop(name, None)
            self._waiting.pop(name, None)
            if (view := self.views.get(name)) is None:
                continue
            own_ms = now_ms if name in holders else self._deadline(view, now_ms)
            if (at_ms := min(own_ms, deadlines.get(name, math.inf))) < math.inf:
                self._deadlines[name] = at_ms
            is_waiting = view.record.waits_for or any(each.task_state == PENDING for each in view.instances)
            if view.suspended or (is_waiting and view.has_nodes):
                self._waiting[name] = self._changes_read

    def _deadline(self, view: ServiceView, now_ms: int) -> float:
        record = view.record
        is_scaling = record.settings.autoscale is not None and record.desired and view.has_nodes
        is_steady = all(self._is_steady(view, each, now_ms) for each in view.instances)
        if view.is_locked or is_scaling or view.before_state not in {None, PENDING} or not is_steady:
            return now_ms
        times = [view.progressed_ms + view.rollout_timeout_ms] if record.rollout.state == "running" else []
        times += [record.failure.at_ms + backoff_ms(record.failure.count)] if record.failure else []
        return min((each for each in times if each > now_ms), default=math.inf)

    def _is_steady(self, view: ServiceView, instance: Instance, now_ms: int) -> bool:
        age_ms = now_ms - instance.since_ms
        if instance.task_state == PENDING:
            return age_ms >= MOVE_PENDING_AFTER_MS
        return (
            (instance.task_state, instance.phase) == (RUNNING, "healthy")
            and self._cache.nodes[instance.node].alive
            and age_ms >= max(WATCH_MS, view.record.settings.min_healthy_ms)
        )
