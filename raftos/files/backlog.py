"""Tracks for how long the new chunks of each placement group have awaited a check on this member.

A check covers the chunks that were stored before it began. So a group that gains chunks all the time does not
age as long as its checks keep up.
"""

from __future__ import annotations

import time
from collections.abc import Iterable


class Backlog:
    def __init__(self) -> None:
        self._queued: dict[int, float] = {}
        """By placement group, when the first chunk was stored after its last check began."""
        self._checking: dict[int, float] = {}
        """By placement group, when the oldest chunk was stored whose check has begun but not finished."""

    def add(self, groups: Iterable[int]) -> None:
        """Record that chunks were just stored in these placement groups."""
        now_s = time.monotonic()
        for group in groups:
            self._queued.setdefault(group, now_s)

    def begin_check(self, group: int) -> None:
        """Record that a check has begun, which covers the group's chunks stored so far."""
        if group in self._queued:
            # After a check that raised an error, the older time stays.
            self._checking.setdefault(group, self._queued.pop(group))

    def finish_check(self, group: int) -> None:
        """Record that the chunks covered by the group's current check no longer wait."""
        self._checking.pop(group, None)

    def discard(self, group: int) -> None:
        """Stop tracking a placement group."""
        self._queued.pop(group, None)
        self._checking.pop(group, None)

    def older_than(self, age_s: float) -> dict[int, float]:
        """Return the placement groups that have waited for more than `age_s`, each with the wait's start."""
        before_s = time.monotonic() - age_s
        oldest = self._queued | self._checking
        return {group: since_s for group, since_s in oldest.items() if since_s < before_s}
