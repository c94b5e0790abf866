"""Runs the trigger planner for as long as this member leads."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterator, Sequence

import structlog
from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from raftos.common.background import Jobs
from raftos.common.cron import time_text
from raftos.errors import RaftosError
from raftos.member.health.alarms import CLOCK_SKEW, TRIGGER_FAILED
from raftos.member.health.monitor import wall_ms
from raftos.member.member import Member
from raftos.rpc.cluster import Alarm
from raftos.scheduler.triggers.planner import TriggerPlanner
from raftos.state.command import Command
from raftos.state.domains.triggers import TRIGGERS
from raftos.state.tally import SCHEDULING

QUEUE_POLL_S = 0.1
"""The interval between rounds while an occurrence waits for an earlier run to end."""
BATCH_COMMANDS = 50

Submit = Callable[[Sequence[Command]], Awaitable[list[RaftosError | None]]]
_log = structlog.get_logger(__name__)


class TriggerController:
    has_planned = True
    """Triggers hold no capacity, so the scheduler need not wait for their first round."""

    def __init__(self, member: Member, _tracker: object, term: int, submit: Submit) -> None:
        self._member = member
        self._submit = submit
        self._planner = TriggerPlanner(term, member.config.name)
        self._began_s = time.monotonic()
        self._jobs = Jobs()
        self._jobs.start("triggers", self._run)

    def close(self) -> None:
        self._jobs.cancel()

    def follow(self, _batch: object) -> None:
        """Do nothing: the planner reads the stored events instead."""

    async def _run(self) -> float:
        """Run one round, and return the seconds until the next."""
        max_pause_s = await self._round()
        # Schedules become due on whole seconds, so wake just after the next one.
        next_second_ms = 1002 - wall_ms() % 1000
        return min(max_pause_s, next_second_ms / 1000)

    async def _round(self) -> float:
        """Plan the triggers and submit their commands. Returns the longest pause after that, in seconds."""
        member = self._member
        planner = self._planner
        has_triggers = member.machine.tallies.get(TRIGGERS) or planner.triggers
        if not has_triggers or member.machine.limits.get(SCHEDULING) == 0:
            return 1
        alarms = member.alarms()
        leading_ms = int((time.monotonic() - self._began_s) * 1000)
        reported = planner.unreadable
        _, commands = await member.read_at_once(lambda db: planner.plan(db, wall_ms(), alarms, leading_ms))
        for name in planner.unreadable - reported:
            _log.error("triggers: unknown time zone; upgrade tzdata on this member", trigger=name)
        errors = []
        for start in range(0, len(commands), BATCH_COMMANDS):
            errors += await self._submit(commands[start : start + BATCH_COMMANDS])
        if any(errors):
            return 1
        planner.confirm()
        if commands:
            return 0
        return QUEUE_POLL_S if any(map(planner.is_waiting, planner.triggers)) else 1

    def alarms(self) -> Iterator[Alarm]:
        count = sum(1 for record in self._planner.triggers if self._planner.is_failing(record))
        if count:
            yield Alarm(  # It names no trigger, because every user can read it.
                TRIGGER_FAILED,
                f"{count} trigger(s) have failed, are stuck or are suspended; find them with "
                "`raftos trigger ls`, and the cause with `raftos trigger show NAME`",
            )
        ahead = self._planner.ahead_of(wall_ms())
        if not ahead:
            return
        first = ahead[0]
        message = (
            f"{len(ahead)} schedule(s) wait because a clock was ahead: {first.name} does not run until after "
            f"{time_text(first.cursor)}; correct the clock, then use `raftos trigger pause` and `resume`"
        )
        yield Alarm(CLOCK_SKEW, message)

    def metrics(self) -> Iterator[Metric]:
        labels = ["trigger"]
        runs = CounterMetricFamily("raftos_trigger_runs", "Runs submitted.", labels=labels)
        skipped = CounterMetricFamily(
            "raftos_trigger_skipped", "Occurrences skipped for overlap.", labels=labels
        )
        queued = GaugeMetricFamily("raftos_trigger_queued", "Occurrences waiting to run.", labels=labels)
        failed = GaugeMetricFamily(
            "raftos_trigger_failed", "1 while it counts for TRIGGER_FAILED.", labels=labels
        )
        succeeded = GaugeMetricFamily(
            "raftos_trigger_last_success_timestamp_seconds",
            "When a run last succeeded; 0 if none has.",
            labels=labels,
        )
        for record in self._planner.triggers:
            failed.add_metric([record.name], self._planner.is_failing(record))
            succeeded.add_metric([record.name], record.succeeded_ms / 1000)
            runs.add_metric([record.name], record.fired)
            skipped.add_metric([record.name], record.skipped)
            queued.add_metric([record.name], record.queued)
        yield from (runs, skipped, queued, failed, succeeded)
