"""Tests of the rates and percentiles in `bench.harness.timeline`."""

from __future__ import annotations

import pytest

from bench.harness.figures import percentile
from bench.harness.timeline import Timeline

COUNTED = Timeline(began_s=1_000.0, counts=[10, 20, 0, 40], slice_s=0.5)


@pytest.mark.parametrize(
    ("since_s", "until_s", "per_s"),
    [
        (1_000.0, 1_002.0, 35.0),
        (1_000.0, 1_000.5, 20.0),
        (1_001.0, 1_001.5, 0.0),
        (1_000.25, 1_000.75, 30.0),
        (1_001.6, 1_001.7, 80.0),
    ],
)
def test_window_rate_prorates_partial_slices(since_s: float, until_s: float, per_s: float) -> None:
    assert COUNTED.per_s(since_s, until_s) == pytest.approx(per_s)


@pytest.mark.parametrize(
    ("since_s", "until_s"), [(999.9, 1_001.0), (1_001.0, 1_002.1), (1_001.0, 1_001.0), (1_001.5, 1_001.0)]
)
def test_empty_or_out_of_range_window_is_rejected(since_s: float, until_s: float) -> None:
    with pytest.raises(ValueError, match="window"):
        COUNTED.per_s(since_s, until_s)


def test_slowest_window_ignores_a_trailing_partial_window() -> None:
    assert COUNTED.slowest_per_s(1.0) == pytest.approx(30.0)
    assert COUNTED.slowest_per_s(0.5) == pytest.approx(0.0)
    assert COUNTED.slowest_per_s(10.0) == pytest.approx(35.0)


def test_percentile_uses_nearest_rank() -> None:
    assert percentile(range(1, 21), 95) == 19
    assert percentile([7.0], 95) == 7.0
