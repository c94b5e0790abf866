"""Decides whether a batch waits for more calls, so that separate clients share an entry or a read barrier.

Clients that make one call at a time send the next soon after their response. So if 16 calls were recently in
progress together, a batch with three can expect more. It waits while they keep arriving. If they do not come,
the expectation falls to the calls that did, so a single client is delayed only once after a burst.
"""

from __future__ import annotations

from raftos.common.pipeline import PipelineDepth

MIN_CALLERS = 5
"""Fewer callers lose more by waiting for each other than they save."""
SHARE = 0.75
"""Of the expected calls. Waiting for the last ones would leave the members idle."""
ENOUGH_ITEMS = 32
"""A batch of this size gains little from more."""
GAP_S = 0.002
"""A batch stops waiting after a period of this length without a new call."""
MAX_WAIT_S = 0.008
"""After this time, no further period begins."""
SLOW_S = 0.01
"""If the fastest batches take this long, a disk or the network is the limit, and waiting saves nothing."""


class GroupCommit:
    """Counts the calls in progress. It reads no clock: all times are the caller's monotonic seconds."""

    def __init__(self) -> None:
        self._in_progress = 0
        self._expected = 0
        """The most calls that were in progress together, since a batch last waited in vain."""
        self._round_trips = PipelineDepth(0, SLOW_S)
        """Its limit is 0 while the shortest recent round trip is below `SLOW_S`."""

    @property
    def is_active(self) -> bool:
        return self._expected >= MIN_CALLERS and self._round_trips.limit == 0

    def begin_call(self) -> None:
        self._in_progress += 1
        self._expected = max(self._expected, self._in_progress)

    def end_batch(self, calls: int, began_s: float, now_s: float) -> None:
        self._in_progress -= calls
        self._round_trips.record(began_s, now_s, calls)

    def should_wait(self, calls: int, items: int) -> bool:
        """Whether a batch of this size should wait for more calls."""
        return self.is_active and calls < SHARE * self._expected and items < ENOUGH_ITEMS

    def give_up(self) -> None:
        """Expect no more calls than are in progress."""
        self._expected = self._in_progress
