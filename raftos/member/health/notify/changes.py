"""Decides which alarms have begun or ended, compared with what the webhook has been sent.

| this member             | announces the beginning of                 | and the end of              |
|-------------------------|--------------------------------------------|-----------------------------|
| leads                   | every alarm                                | every alarm that it can see |
| follows a leader        | none                                       | none                        |
| has no leader           | NO_QUORUM, and the alarms about itself     | none                        |

The members share what they have sent, so that a new leader repeats no beginning and sends every end. That
record is not in the log, because it must change without a quorum and on full disks.

This module does no I/O and reads no clock.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Literal

import msgspec

from raftos.member.health import alarms
from raftos.rpc.cluster import Alarm

HOLD_S = 10.0
"""How long an alarm must be present or absent, so that a missed poll or a quick restart sends nothing."""
NO_QUORUM_HOLD_S = 30.0
"""Every start and election has a time without a leader."""
STAGGER_S = 10.0
"""Connected members without a leader take turns, so that the second finds the first one's record."""
WARM_UP_S = 60.0
"""How long a new leader gets to detect the `REDETECTED` alarms. SERVICE_DOWN alone takes 30 s."""
REDETECTED = frozenset(
    {alarms.SERVICE_DOWN, alarms.TRIGGER_FAILED, alarms.SUSPENDED, alarms.NO_STARTS, alarms.LAGGING}
)
"""The alarms that depend on what only the leader has in memory."""
ENDED_KEPT_MS = 3_600_000
"""How long the record of an end is kept, to override the beginning on a member that has missed it."""

Key = tuple[str, str | None]
Role = Literal["leader", "follower", "leaderless"]


class Change(msgspec.Struct, frozen=True):
    """The beginning or the end of an alarm. Of two changes of one alarm, the later `time_ms` is current."""

    alarm: Alarm
    is_active: bool
    time_ms: int

    @property
    def key(self) -> Key:
        return self.alarm.alarm, self.alarm.node


class Observation(msgspec.Struct, frozen=True):
    """What a member knows of the alarms at one moment."""

    role: Role
    alarms: Sequence[Alarm] = ()
    unpolled: Collection[str] = ()
    """The names of the members that did not report to the leader, so that their alarms are unknown."""
    rank: int = 0
    """Without a leader: how many connected members have their turn before this one."""


class ChangeTracker:
    """Holds the last change that was sent for each alarm, and the changes that are due."""

    def __init__(self, lagging_after_s: float) -> None:
        self._warm_up_s = WARM_UP_S + lagging_after_s
        self.sent: dict[Key, Change] = {}
        self.due: dict[Key, Change] = {}
        """In the order of sending. A beginning stays due after its alarm has ended; the end follows it."""
        self._role: Role = "follower"
        self._role_since_s = 0.0
        self._differs_since_s: dict[Key, float] = {}
        """Since when each alarm has differed from what was sent."""

    def merge(self, changes: Iterable[Change]) -> None:
        """Record changes that another member has sent."""
        for change in changes:
            known = self.sent.get(change.key)
            if known and (known.time_ms, known.is_active) >= (change.time_ms, change.is_active):
                continue
            self.sent[change.key] = change
            if change.is_active != bool(known and known.is_active):
                self._settle(change.key)

    def mark_sent(self, change: Change) -> None:
        """Record a change that this member has sent. It is the latest, whatever the members' clocks say."""
        known = self.sent.get(change.key)
        time_ms = max(change.time_ms, known.time_ms + 1) if known else change.time_ms
        self.sent[change.key] = msgspec.structs.replace(change, time_ms=time_ms)
        self._settle(change.key)

    def _settle(self, key: Key) -> None:
        self.due.pop(key, None)
        self._differs_since_s.pop(key, None)

    def postpone(self, change: Change) -> None:
        """Let the other changes go first, in case the receiver rejects only this one."""
        if self.due.get(change.key) is change:
            self.due[change.key] = self.due.pop(change.key)

    def observe(self, seen: Observation, now_s: float, wall_ms: int) -> None:
        """Make the changes due that have lasted long enough. `now_s` is monotonic."""
        if seen.role != self._role:
            self._role = seen.role
            self._role_since_s = now_s
            self._differs_since_s.clear()
            self.due.clear()
        self.sent = {
            key: each
            for key, each in self.sent.items()
            if each.is_active or wall_ms - each.time_ms < ENDED_KEPT_MS
        }
        differences = {change.key: change for change in self._differences(seen, now_s, wall_ms)}
        self._differs_since_s = {key: self._differs_since_s.get(key, now_s) for key in differences}
        for key, change in differences.items():
            if now_s - self._differs_since_s[key] >= _hold_s(seen, change):
                self.due.setdefault(key, change)
        for key, change in list(self.due.items()):
            if not change.is_active and key not in differences:  # The alarm is back before its end was sent.
                del self.due[key]

    def _differences(self, seen: Observation, now_s: float, wall_ms: int) -> Iterable[Change]:
        current = {(each.alarm, each.node): each for each in seen.alarms}
        for key, alarm in current.items():
            last = self.sent.get(key)
            if last is None or not last.is_active:
                yield Change(alarm, True, wall_ms)
        if seen.role != "leader":
            return
        is_warm = now_s - self._role_since_s >= self._warm_up_s
        for key, last in self.sent.items():
            is_known = last.alarm.node not in seen.unpolled and (
                is_warm or last.alarm.alarm not in REDETECTED
            )
            if last.is_active and is_known and key not in current:
                yield Change(last.alarm, False, wall_ms)


def _hold_s(seen: Observation, change: Change) -> float:
    if seen.role == "leaderless" or (change.is_active and change.alarm.alarm == alarms.NO_QUORUM):
        return NO_QUORUM_HOLD_S + seen.rank * STAGGER_S
    return HOLD_S
