"""Decides which services a round plans, so that its work follows what changed. No I/O.

| a service is planned                       | when                                                        |
|--------------------------------------------|-------------------------------------------------------------|
| in the next rounds                         | it, its tasks, a node, a volume or access rights changed    |
| at every tick                              | it is in transition, or an instance fails its check         |
| at its deadline                            | a rollout can time out, a backoff ends, or it becomes down  |
| a few at every tick                        | it waits for capacity or its owner's budget, and work ended |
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
"""The budget of one round, which blocks the event loop. A step is the work of considering one node."""
SERVICE_STEPS = 50
"""The fixed cost of reading and planning a service."""
INSTANCE_STEPS = 5
"""The additional cost of each of its instances."""
RETRIED_PER_TICK = 20
"""How many waiting services a tick retries, so that a task's end does not make all of them due."""
SWEEP_MS = 2_000
"""The interval at which some services are planned although nothing is known to have changed."""
SWEPT = 8
"""How many services each sweep plans."""
FREEING_EVENTS = (b"tasks.ended", b"tasks.returned", b"services.changed", b"ledger.")
"""The events after which a waiting service may have the capacity or budget that it needs."""


class Agenda:
    def __init__(self, tracker: HeartbeatTracker) -> None:
        self._tracker = tracker
        self._cache = tracker.cache
        self.views: dict[str, ServiceView] = {}
        """All services; the one that was read longest ago comes first."""
        self.due: dict[str, None] = {}
        """The services to plan, as an ordered set."""
        self._deadlines: dict[str, float] = {}
        self._waiting: dict[str, int] = {}
        """The count of changes at which each service that waits was last planned, in ascending order."""
        self._conditions: object = None
        self._has_holds = False
        self._swept_ms = 0
        self._changes = 0
        """Grows whenever capacity or budget may have become free."""
        self._changes_at_tick = 0

    def follow(self, batch: EventBatch) -> None:
        if any(marker in batch.body for marker in FREEING_EVENTS):
            self._changes += 1

    def add(self, names: Iterable[str]) -> None:
        self.due.update(dict.fromkeys(names))

    def tick(self, now_ms: int, conditions: object) -> None:
        """Add the services whose time has come, or all of them if `conditions` have changed."""
        self._changes_at_tick = self._changes
        if conditions != self._conditions:
            self._conditions = conditions
            self.add(self.views)
        self.add(name for name, at_ms in self._deadlines.items() if at_ms <= now_ms)
        longest_waiting = islice(self._waiting.items(), RETRIED_PER_TICK)
        self.add(name for name, changes in longest_waiting if changes != self._changes)
        reports = self._tracker.instance_reports()
        failing = (self._cache.instances.get(task) for task, report in reports.items() if not report.healthy)
        self.add(name for name in failing if name)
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
            view = self.views.get(name)
            if view:
                steps += self._estimate_steps(view)
        return names

    def _estimate_steps(self, view: ServiceView) -> int:
        """Estimate the cost of checking a service's instances and launching the missing ones."""
        running = sum(
            instance.task_state == RUNNING and instance.version == view.record.target
            for instance in view.instances
        )
        missing = max(0, view.record.desired - running)
        # One pass over the nodes finds the eligible ones, and each launch takes another.
        passes = 1 + min(MAX_LAUNCHES, missing)
        return INSTANCE_STEPS * len(view.instances) + passes * len(self._cache.fleet.nodes)

    def update(self, names: Iterable[str], views: Iterable[ServiceView]) -> None:
        """Replace the views of the named services. A service without a new view no longer exists."""
        self._has_holds = bool(self._cache.holds)
        for name in names:
            self.views.pop(name, None)
        self.views.update({view.record.name: view for view in views})

    def planned(self, names: Iterable[str], now_ms: int, deadlines: Mapping[str, float]) -> None:
        """Decide when to plan these services again; at the latest by their `deadlines`."""
        # This round may have released holds, which is no event.
        if self._has_holds:
            self._changes += 1
        services_with_holds = {hold.service for held in self._cache.holds.values() for hold in held.values()}
        for name in names:
            self.due.pop(name, None)
            self._deadlines.pop(name, None)
            self._waiting.pop(name, None)
            view = self.views.get(name)
            if view is None:
                continue
            due_ms = now_ms if name in services_with_holds else self._deadline(view, now_ms)
            due_ms = min(due_ms, deadlines.get(name, math.inf))
            if due_ms < math.inf:
                self._deadlines[name] = due_ms
            is_waiting = view.record.waits_for or any(
                instance.task_state == PENDING for instance in view.instances
            )
            if view.suspended or (is_waiting and view.has_nodes):
                self._waiting[name] = self._changes_at_tick

    def _deadline(self, view: ServiceView, now_ms: int) -> float:
        """When the service must be planned again even without an event; infinity if never."""
        record = view.record
        is_scaling = record.settings.autoscale is not None and record.desired and view.has_nodes
        is_steady = all(self._is_steady(view, instance, now_ms) for instance in view.instances)
        if view.is_locked or is_scaling or view.before_state not in {None, PENDING} or not is_steady:
            return now_ms
        deadlines = []
        if record.rollout.state == "running":
            deadlines.append(view.progressed_ms + view.rollout_timeout_ms)
        if record.failure:
            deadlines.append(record.failure.at_ms + backoff_ms(record.failure.count))
        return min((due_ms for due_ms in deadlines if due_ms > now_ms), default=math.inf)

    def _is_steady(self, view: ServiceView, instance: Instance, now_ms: int) -> bool:
        """Whether the instance is past all the ages at which the planner would treat it differently."""
        age_ms = now_ms - instance.since_ms
        if instance.task_state == PENDING:
            return age_ms >= MOVE_PENDING_AFTER_MS
        return (
            instance.task_state == RUNNING
            and instance.phase == "healthy"
            and self._cache.nodes[instance.node].alive
            and age_ms >= max(WATCH_MS, view.record.settings.min_healthy_ms)
        )
