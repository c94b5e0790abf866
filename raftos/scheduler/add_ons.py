"""What add-ons contribute to a leader's term. The scheduler's loop reaches them only through these tables."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

from prometheus_client import Metric

from raftos.member.member import Member
from raftos.rpc.cluster import Alarm
from raftos.scheduler.heartbeats import HeartbeatTracker
from raftos.scheduler.secrets import SecretGate
from raftos.scheduler.services.controller import ServiceController
from raftos.scheduler.triggers.controller import Submit, TriggerController
from raftos.scheduler.triggers.deadlines import next_occurrence_ms
from raftos.state.events import EventBatch


class Controller(Protocol):
    """Plans in the background from its creation until `close`."""

    has_planned: bool
    """No task is placed before it is set."""

    def follow(self, batch: EventBatch, /) -> None: ...
    def alarms(self) -> Iterable[Alarm]: ...
    def metrics(self) -> Iterable[Metric]: ...
    def close(self) -> None: ...


CONTROLLERS: tuple[Callable[[Member, HeartbeatTracker, int, Submit], Controller], ...] = (
    ServiceController,
    TriggerController,
)
GATES = (SecretGate,)
"""Each can hold submissions back from placement."""
RETRY_DEADLINE = next_occurrence_ms
"""Returns until when, at the latest, a retry that was queued at a given time waits for other nodes."""
