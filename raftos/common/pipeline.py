"""The number of batches that a sender may have in flight, derived from their round-trip time.

Requests queue behind a shallow pipeline when the receiver is far away or its disk is slow. A deep one wastes
CPU on small batches when the receiver is near. So the depth grows by one for each interval of round trip:
beyond its minimum depth, a sender starts at most one batch per interval on average.

The estimate is the shortest recent round trip, because longer ones include queueing. Only a small batch can
raise it, so the large batches of a sender whose limit is the CPU do not deepen its pipeline.
"""

from __future__ import annotations

import math

INTERVAL_S = 0.0015
"""The round-trip time that adds one batch to the depth."""
MAX_DEPTH = 32
"""Bounds the batches that must be sent again after a failure."""
MAX_BYTES = 4 * 2**20
"""A sender goes beyond its minimum depth only while it has fewer bytes than this in flight."""
ESTIMATE_VALID_S = 2.0
"""How long the shortest round trip counts, so that the depth follows a receiver that has become slower."""
SMALL_BATCH = 4
"""A batch of at most this many requests replaces an estimate that is older than `ESTIMATE_VALID_S`."""


class PipelineDepth:
    """The depth of one pipeline. It reads no clock: all times are the caller's monotonic seconds."""

    def __init__(self, minimum: int, interval_s: float = INTERVAL_S) -> None:
        self._interval_s = interval_s
        self.minimum = minimum
        self.limit = minimum
        self._round_trip_s = math.inf
        self._measured_at = -math.inf

    def record(self, sent_at: float, now: float, requests: int = 1) -> None:
        """Update the depth from a batch of `requests` that has just succeeded."""
        took_s = now - sent_at
        is_outdated = requests <= SMALL_BATCH and now - self._measured_at > ESTIMATE_VALID_S
        if took_s <= self._round_trip_s or is_outdated:
            self._round_trip_s = took_s
            self._measured_at = now
            self.limit = min(MAX_DEPTH, self.minimum + int(took_s / self._interval_s))

    def has_room(self, batches: int, size_bytes: int = 0) -> bool:
        """Whether another batch may start while this many batches and bytes are in flight."""
        return batches < self.minimum or (batches < self.limit and size_bytes < MAX_BYTES)

    def should_fill(self, batches: int) -> bool:
        """Whether the next batch would take one of the last places, and so should wait until it is large."""
        return batches > self.limit - self.minimum
