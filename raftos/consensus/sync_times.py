"""The durations of a member's journal syncs, for metrics and the SLOW_DISK alarm."""

from __future__ import annotations

import time

from raftos.common.limits import SLOW_SYNC_S

WINDOW_S = 30.0
"""How long a slow sync counts, and so how long the alarm can outlast its cause."""
SLOW_TOTAL_S = 3.0
"""A disk is slow once its slow syncs within `WINDOW_S` add up to this, so that one outlier is ignored."""


class SyncTimes:
    """Measures journal syncs.

    The disk thread calls `end`, so the durations do not include the lag of the event loop.
    """

    def __init__(self) -> None:
        self.count = 0
        self.total_s = 0.0
        self._began_at: float | None = None
        self._slow: list[tuple[float, float]] = []
        """(end, duration) of recent slow syncs. It is replaced, not changed, as another thread reads it."""

    def begin(self) -> None:
        """Record the start of a sync."""
        self._began_at = time.monotonic()

    def end(self) -> None:
        """Record the end of the sync in progress."""
        took_s = self.running_s()
        self._began_at = None
        self.count += 1
        self.total_s += took_s
        if took_s >= SLOW_SYNC_S:
            self._slow = [*self._recent(), (time.monotonic(), took_s)]

    def slow_ms(self) -> int:
        """Return the longest recent sync, including one in progress, if the disk is slow; otherwise 0."""
        durations_s = [took_s for _, took_s in self._recent()]
        durations_s.append(self.running_s())
        if sum(durations_s) < SLOW_TOTAL_S:
            return 0
        return round(1000 * max(durations_s))

    def running_s(self) -> float:
        """Return how long the sync in progress has taken, or 0 if there is none."""
        began_at = self._began_at
        return 0.0 if began_at is None else time.monotonic() - began_at

    def _recent(self) -> list[tuple[float, float]]:
        """Return the end and duration of each slow sync within `WINDOW_S`."""
        since = time.monotonic() - WINDOW_S
        return [(ended_at, took_s) for ended_at, took_s in self._slow if ended_at > since]
