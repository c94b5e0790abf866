"""Timer coalescing. For an idle process, waking up costs more than most periodic jobs do."""

from __future__ import annotations

import time

GRID_S = 0.5


def coalesced(interval_s: float) -> float:
    """A delay near `interval_s`, and at least half of it, that ends together with other such delays."""
    step_s = min(interval_s, GRID_S)
    now_s = time.monotonic()
    return round((now_s + interval_s) / step_s) * step_s - now_s if step_s else 0.0
