"""Decides which triggers fire. It reads no clock, and a new leader needs nothing from its memory."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from raftos.common.cron import Schedule, next_occurrence, time_text
from raftos.errors import InvalidInput
from raftos.levels import OUTCOMES_SINCE, SCHEDULE_REWIND_SINCE
from raftos.member.health.alarms import CLOCK_SKEW, TRIGGER_FAILED
from raftos.rpc.cluster import Alarm
from raftos.scheduler.triggers.events import EventWindow
from raftos.state import events
from raftos.state.command import Command
from raftos.state.domains.access.policies import grants_of
from raftos.state.domains.triggers import MAX_QUEUED, queries, records, runs
from raftos.state.domains.triggers.records import Occurrence, TriggerRecord
from raftos.state.domains.triggers.steps import Advance, Checkpoint, Review
from raftos.state.tally import enabled_level

GRACE_MS = 10_000
"""An occurrence that is later than this is missed, and subject to `catch_up`."""
ALARM_WARM_UP_MS = 30_000
"""A new leader needs time to detect alarms again, so until then it considers none cleared."""
MAX_AHEAD_MS = 60_000
"""A schedule's cursor is never in the future, unless a clock was wrong."""
CHECKPOINT_REVISIONS = 10_000
CHECKPOINT_MS = 3_600_000
MAX_ALARMS = 20
MAX_ADVANCED = 100
"""A round ends after this many triggers have fired, and the next one continues with the others."""
MAX_REVIEWED = 200
STUCK_MS = 600_000
"""A run that waits for longer than this after it was submitted is stuck."""
OVERTAKEN_MS = {"pending": 30_000, "running": 3_600_000}
"""So is one that is in a state for longer than this, if it holds back two later occurrences."""


class TriggerAlarm(Alarm, frozen=True):
    """TRIGGER_FAILED for one trigger, as other triggers receive it."""

    trigger: str = ""


class _Tick(NamedTuple):
    now_ms: int = 0
    alarms: Sequence[Alarm] = ()
    leading_ms: int = 0


class TriggerPlanner:
    """The planner of one term. `now_ms` is the wall clock."""

    def __init__(self, term: int, leader: str = "") -> None:
        self._term = term
        self._leader = leader
        self._second = self._read_to = self._handled_to = 0
        self.triggers: list[TriggerRecord] = []
        self._loaded_to = -1
        self._left: set[str] = set()
        """The triggers that the rounds of the current second have not reached."""
        self._is_confirmed = True
        self._reviewed = 0
        self.unreadable: frozenset[str] = frozenset()
        """The triggers whose time zone this member does not know."""
        self._suspended: frozenset[str] = frozenset()
        """The triggers that were due while their owner could not run them."""

    def _load_changed(self, db: sqlite3.Connection) -> None:
        """The changes come from the same view as the events to match, so that a new trigger misses none."""
        if self._loaded_to < events.dropped_revision(db):
            self.triggers = records.load_all(db)
        elif names := {each["name"] for each in events.of_type(db, "triggers.changed", self._loaded_to)}:
            changed = {name: records.load(db, name) for name in sorted(names)}
            known = {each.name: each for each in self.triggers} | changed
            self.triggers = list(filter(None, known.values()))
        self._loaded_to = events.last_revision(db)

    def ahead_of(self, now_ms: int) -> list[TriggerRecord]:
        """The active schedules that a clock error has moved into the future."""
        schedules = (each for each in self.triggers if each.settings.source.cron and not each.paused)
        return [each for each in schedules if each.cursor > now_ms + MAX_AHEAD_MS]

    def problem_of(self, record: TriggerRecord) -> str:
        """Why the trigger raises TRIGGER_FAILED; empty if it does not."""
        if record.paused:
            return ""
        return (
            "it is suspended"
            if record.name in self._suspended or record.name in self.unreadable
            else record.problem
        )

    def confirm(self) -> None:
        """All commands of the last plan succeeded, so its events need not be read again."""
        self._is_confirmed = True
        if not self._left:
            self._handled_to = self._read_to

    def plan(
        self, db: sqlite3.Connection, now_ms: int, alarms: Sequence[Alarm], leading_ms: int
    ) -> list[Command]:
        """Sources are evaluated once per second. Further calls only start queued runs."""
        self._load_changed(db)
        is_first = not self._left and now_ms // 1000 != self._second
        is_tick = is_first or bool(self._left)
        active = [each for each in self.triggers if not each.paused and (is_tick or each.queued)]
        window, commands = self._read_events(db, active if is_tick else [])
        if is_first:
            self._second = now_ms // 1000
            self._read_to = window.end if window else self._handled_to
            again = (each for each in active if each.name in self._suspended)
            self._suspended = frozenset(each.name for each in again if records.suspension(db, each))
        elif not self._is_confirmed:
            self._read_to = self._handled_to
        if self._left:
            active = [each for each in active if each.name in self._left]
        if window is None or window.is_empty:
            active = [each for each in active if each.queued or not each.settings.source.event]
        self._left = set()
        self._is_confirmed = False
        commands += self._advances(db, active, window, _Tick(now_ms, alarms, leading_ms) if is_tick else None)
        return commands + (self._reviews(db, now_ms) if is_first else [])

    def _advances(
        self,
        db: sqlite3.Connection,
        active: list[TriggerRecord],
        window: EventWindow | None,
        tick: _Tick | None,
    ) -> list[Command]:
        commands: list[Command] = []
        is_tick = tick is not None
        (now_ms, alarms, leading_ms) = tick or _Tick()
        is_skewed = any((each.alarm, each.node) == (CLOCK_SKEW, self._leader) for each in alarms)
        trusts_clock = leading_ms >= ALARM_WARM_UP_MS and not is_skewed
        for at, record in enumerate(active):
            if len(commands) >= MAX_ADVANCED:
                self._left = {each.name for each in active[at:] if is_tick}
                break
            source = record.settings.source
            step = idle = Advance(record.name, self._term, record.modified, record.cursor, record.alarmed)
            if trusts_clock and source.cron and _may_rewind(db, record, now_ms):
                step = replace(idle, cursor=now_ms)
            elif is_tick and source.cron:
                try:
                    step = _on_schedule(idle, record, now_ms)
                except InvalidInput:
                    self.unreadable |= {record.name}
            elif is_tick and source.alarm:
                step = _on_alarm(idle, self._raised(db, record, alarms), now_ms, leading_ms)
            elif window and (data := window.data_for(record)):
                gap = f"events expired unread before {time_text(now_ms)}" if window.has_gap(record) else ""
                step = replace(
                    idle, cursor=window.end, occurrences=(Occurrence(now_ms, "event", data),), gap=gap
                )
            may_start = (
                record.queued and (is_tick or not record.blocked) and not records.blocking_run(db, record)
            )
            if step != idle or may_start:
                if records.suspension(db, record):
                    self._suspended |= {record.name}
                else:
                    commands.append(step)
        return commands

    def _reviews(self, db: sqlite3.Connection, now_ms: int) -> list[Command]:
        """Look at the runs of some of the triggers whose outcomes may change."""
        if enabled_level(db) < OUTCOMES_SINCE:
            return []
        due = [
            each
            for each in self.triggers
            if each.stuck or each.failed or any(run not in each.outcomes for run, _, _ in each.runs)
        ]
        first = self._reviewed if self._reviewed < len(due) else 0
        self._reviewed = first + MAX_REVIEWED
        return list(filter(None, (self._review(db, each, now_ms) for each in due[first : self._reviewed])))

    def _review(self, db: sqlite3.Connection, record: TriggerRecord, now_ms: int) -> Review | None:
        states = runs.unrecorded(db, record)
        unfinished = sorted(run for run, each in states.items() if not each.has_ended)
        stuck = next((run for run in unfinished if _is_stuck(db, record, run, states[run].state, now_ms)), 0)
        is_news = len(unfinished) < len(states) or stuck != record.stuck
        return Review(record.name, self._term, stuck) if is_news else None

    def _raised(self, db: sqlite3.Connection, record: TriggerRecord, alarms: Sequence[Alarm]) -> list[Alarm]:
        """TRIGGER_FAILED counts once for each other trigger that the owner may read."""
        if record.settings.source.alarm != TRIGGER_FAILED:
            return [each for each in alarms if each.alarm == record.settings.source.alarm]
        grants = grants_of(db, record.origin.principal)
        return [
            TriggerAlarm(TRIGGER_FAILED, f"the trigger {each.name}: {problem}", trigger=each.name)
            for each in self.triggers
            if (problem := self.problem_of(each))
            and each is not record
            and grants.allows("read", "trigger", each.name)
        ]

    def _read_events(
        self, db: sqlite3.Connection, active: list[TriggerRecord]
    ) -> tuple[EventWindow | None, list[Command]]:
        if not (watching := [each for each in active if each.settings.source.event]):
            return None, []
        stored = max(queries.checkpoint(db), min(each.cursor for each in watching))
        window = EventWindow(db, max(stored, self._handled_to), watching)
        is_due = _needs_checkpoint(db, stored, self._handled_to)
        return window, [Checkpoint(self._term, self._handled_to)] if is_due else []


def _is_stuck(db: sqlite3.Connection, record: TriggerRecord, run: int, state: str, now_ms: int) -> bool:
    age_ms = now_ms - queries.submitted_ms(db, run)
    source = record.settings.source
    if state == "pending" and age_ms > STUCK_MS:
        return True
    if age_ms <= OVERTAKEN_MS[state] or record.settings.overlap == "allow":
        return False
    if not source.cron or record.queued:
        return record.queued >= 2
    try:
        return len(Schedule(source.cron, source.zone).latest(now_ms - age_ms, record.cursor, 2)) == 2
    except InvalidInput:  # The unknown zone is reported already.
        return False


def _needs_checkpoint(db: sqlite3.Connection, stored: int, handled: int) -> bool:
    """Handled events must not expire beyond the stored position, or the next leader would report a gap."""
    if handled <= stored:
        return False
    if events.dropped_revision(db) > stored or handled - stored > CHECKPOINT_REVISIONS:
        return True
    oldest_ms = events.time_after(db, stored)
    newest_ms = events.time_after(db, handled - 1)
    return oldest_ms is not None and newest_ms is not None and newest_ms - oldest_ms > CHECKPOINT_MS


def _may_rewind(db: sqlite3.Connection, record: TriggerRecord, now_ms: int) -> bool:
    """Whether to return a cursor from the future, which requires knowing every later time that has run."""
    return (
        record.cursor > now_ms + MAX_AHEAD_MS
        and record.ran_after(now_ms) is not None
        and enabled_level(db) >= SCHEDULE_REWIND_SINCE
    )


def _on_schedule(idle: Advance, record: TriggerRecord, now_ms: int) -> Advance:
    source = record.settings.source
    first_ms = next_occurrence(source.cron, source.zone, record.cursor)
    if first_ms is None or first_ms > now_ms:
        return idle
    due = Schedule(source.cron, source.zone).latest(record.cursor, now_ms, MAX_QUEUED)
    on_time = [each for each in due if now_ms - each <= GRACE_MS]
    chosen = {"none": on_time, "last": on_time or due[-1:], "all": due}[source.catch_up]
    period = f"{time_text(first_ms)} and {time_text(min([*chosen, now_ms]))}"
    return replace(
        idle,
        cursor=due[-1],
        occurrences=tuple(
            Occurrence(each, "cron")
            for each in chosen
            if not any(first <= each <= last for first, last in record.early)
        ),
        gap="" if first_ms in chosen else f"occurrences between {period} were missed",
    )


def _on_alarm(idle: Advance, raised: list[Alarm], now_ms: int, leading_ms: int) -> Advance:
    def subject(alarm: Alarm) -> str:
        return alarm.trigger if isinstance(alarm, TriggerAlarm) else alarm.node or ""

    new = [each for each in raised if subject(each) not in idle.alarmed][:MAX_ALARMS]
    active = set(map(subject, raised))
    kept = {node for node in idle.alarmed if node in active or leading_ms < ALARM_WARM_UP_MS}
    occurrence = Occurrence(now_ms, "alarm", msgspec.json.encode({"alarms": new}).decode())
    alarmed = tuple(sorted(kept | set(map(subject, new))))
    return replace(idle, alarmed=alarmed, occurrences=(occurrence,) if new else ())
