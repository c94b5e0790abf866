"""The request rate limit of each principal on one member."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from raftos.errors import RateLimited
from raftos.rpc.base import Identity

SWEEP_S = 60.0


class RateLimiter:
    """A token bucket per principal that holds one second of requests.

    A batch may overdraw the bucket: after 30 items at 10 per second, the next request waits 2.1 s.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._buckets: dict[tuple[str, int], tuple[float, float]] = {}
        """By principal and rate: the tokens in use, and when they were counted."""
        self._swept_s = clock()

    def admit(self, who: Identity) -> None:
        """Count one request. Raises RateLimited."""
        if (rate := who.grants.rate) is None:
            return
        if (excess := self._used(who.principal, rate) + 1 - rate) > 0:
            wait_s = math.ceil(excess / rate)
            raise RateLimited(
                f"your policy allows {rate} requests per second; retry in {wait_s} s", retry_after_s=wait_s
            )
        self.charge(who, 1)

    def charge(self, who: Identity, requests: int) -> None:
        """Count requests that were already admitted."""
        if (rate := who.grants.rate) is None:
            return
        now_s = self._clock()
        self._buckets[who.principal, rate] = self._used(who.principal, rate) + requests, now_s
        if now_s - self._swept_s > SWEEP_S:
            self._buckets = {key: bucket for key, bucket in self._buckets.items() if self._used(*key)}
            self._swept_s = now_s

    def _used(self, principal: str, rate: int) -> float:
        """Return how many tokens of a principal's bucket are in use now."""
        used, counted_s = self._buckets.get((principal, rate), (0.0, 0.0))
        return max(0.0, used - (self._clock() - counted_s) * rate)
