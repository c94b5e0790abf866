"""Timer coalescing."""

from unittest.mock import patch

import pytest

from raftos.common.timers import GRID_S, coalesced


@pytest.mark.parametrize("interval_s", [0.25, 0.5, 2, 3600])
def test_delays_end_on_one_grid_and_keep_their_interval(interval_s):
    for now_s in (99.999, 100, 100.001, 100.13, 100.3):
        with patch("raftos.common.timers.time") as clock:
            clock.monotonic.return_value = now_s
            delay_s = coalesced(interval_s)
        assert abs(delay_s - interval_s) <= min(interval_s, GRID_S) / 2
        assert round(now_s + delay_s, 6) % min(interval_s, GRID_S) == 0
