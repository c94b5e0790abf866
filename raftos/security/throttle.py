"""Counts, logs and rate-limits failed authentication attempts.

An address that repeatedly presents invalid credentials is told to wait. A valid credential is always
accepted, because many users may share an address.

| kind         | what was rejected                                               |
|--------------|-----------------------------------------------------------------|
| `connection` | a connection that failed its handshake or exceeded a limit      |
| `credential` | an invalid token or password                                    |
| `permission` | a request that the token's role does not allow                  |
| `peer`       | a connection to the peer port that is not from a member         |
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from typing import Literal

import structlog

Kind = Literal["connection", "credential", "permission", "peer"]

REPEAT_S = 60.0
ALLOWED = 10
"""The burst of invalid credentials allowed per address; the allowance refills at one per second."""
MAX_REMEMBERED = 10_000
"""Maximum client addresses and rejection reasons tracked, so that clients cannot exhaust memory."""

_log = structlog.get_logger(__name__)


class AuthThrottle:
    """Tracks a member's rejected requests since startup. `clock` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.counts: Counter[Kind] = Counter()
        self._clock = clock
        self._logged: dict[tuple[Kind, str, str], float] = {}
        self._buckets: dict[str, tuple[float, float]] = {}
        """A leaky bucket per address: its level of recent failures, and when that was updated."""

    def count_peer(self) -> None:
        """Count a rejected connection to the peer port. The peer transport logs it itself."""
        self.counts["peer"] += 1

    def note(self, kind: Kind, address: str, reason: str) -> None:
        """Count a rejection, and log it unless an identical one was logged in the last minute."""
        self.counts[kind] += 1
        now_s, key = self._clock(), (kind, address, reason)
        if now_s - self._logged.get(key, -REPEAT_S) < REPEAT_S:
            return
        if len(self._logged) >= MAX_REMEMBERED:
            self._logged.clear()
        self._logged[key] = now_s
        _log.warning("refused", kind=kind, remote=address, reason=reason)

    def wait_s(self, address: str) -> int:
        """Record an invalid credential, and return the seconds to wait before the next try; 0 within the
        burst.
        """
        now_s = self._clock()
        level, since_s = self._buckets.pop(address, (0.0, now_s))
        level = max(0.0, level - (now_s - since_s)) + 1
        if len(self._buckets) >= MAX_REMEMBERED:
            del self._buckets[next(iter(self._buckets))]
        self._buckets[address] = (min(level, 6.0 * ALLOWED), now_s)
        return max(0, int(level) - ALLOWED)
