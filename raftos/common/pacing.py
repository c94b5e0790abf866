"""Spreads the CPU time of long work on the state, so that it leaves the cores to the member's writes."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

PACED_S = 120.0
"""A scan rests only during this time, because the write-ahead log grows until the read ends."""
REST_SHARE = 29
"""While the member serves writes, a scan rests this many times as long as it has worked."""


class Pacer:
    """Slows long work down while the member is busy. It rests without the GIL, unlike a low priority.

    Called between the steps of the work, on its thread. `position` changes while the member is busy.
    """

    def __init__(
        self, position: Callable[[], int], *, rest_share: float = REST_SHARE, paced_s: float = PACED_S
    ) -> None:
        self.cancelled = threading.Event()
        self.rested_s = 0.0
        self._position = position
        self._rest_share = rest_share
        self._seen = position()
        self._worked_s: float | None = None
        self._paced_until_s = time.monotonic() + paced_s

    def __call__(self) -> None:
        """Rest in proportion to the work since the last call. Raises InterruptedError once cancelled."""
        previous = self._seen
        self._seen = self._position()
        rest_s = 0.0
        if previous != self._seen and self._worked_s is not None:
            earned_s = self._rest_share * (time.thread_time() - self._worked_s)
            rest_s = max(0.0, min(earned_s, self._paced_until_s - time.monotonic()))
        if self.cancelled.wait(rest_s):
            raise InterruptedError("the read was cancelled")
        self.rested_s += rest_s
        self._worked_s = time.thread_time()
