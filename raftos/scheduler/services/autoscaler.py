"""Chooses the replica count of an autoscaled service from its CPU use.

Three instances at 90 % of their reservation, with a target of 60 %, give ceil(3 x 90 / 60) = 5. A higher
count applies immediately. A lower one applies only after every sample of `down_after_ms` supported it, so a
new leader holds the count for that long.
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
        is_near_target = abs(load - current) <= TOLERANCE * current
        needed = current if is_near_target else math.ceil(load)
        if len(percents) < current:  # The instances without a sample may be busy, so do not scale down.
            needed = max(needed, current)
        needed = min(max(needed, scale.min), scale.max)
        self._needed_ms[needed] = now_ms
        self._replicas = max(
            count
            for count, at_ms in self._needed_ms.items()
            if count <= scale.max and now_ms - at_ms <= scale.down_after_ms
        )
        return self._replicas
