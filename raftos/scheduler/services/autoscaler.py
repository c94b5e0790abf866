"""Chooses the replica count of an autoscaled service from its CPU use.

Three instances at 90 % of their reservation, with a target of 60 %, give ceil(3 x 90 / 60) = 5. A higher
count applies at once. A lower one applies only after every sample of `down_after_ms` supported it, so a new
leader holds the count for that long.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from raftos.state.domains.services import Autoscale

TOLERANCE = 0.1
"""A load this close to the target changes nothing."""


class Autoscaler:
    def __init__(self) -> None:
        self._needed_ms: dict[int, int] = {}
        """When each count was last needed."""
        self._replicas = 0

    def replicas(self, scale: Autoscale, current: int, percents: Sequence[float], now_ms: int) -> int:
        """The next count. `percents` has one sample for each instance that reported one."""
        if current != self._replicas:  # A new leader, or a user set the count.
            self._needed_ms = {current: now_ms}
        load = sum(percents) / scale.cpu_percent
        needed = current if abs(load - current) <= TOLERANCE * current else math.ceil(load)
        if len(percents) < current:
            needed = max(needed, current)
        self._needed_ms[min(max(needed, scale.min), scale.max)] = now_ms
        self._replicas = max(
            count
            for count, at_ms in self._needed_ms.items()
            if count <= scale.max and now_ms - at_ms <= scale.down_after_ms
        )
        return self._replicas
