"""The ratios that docs/performance.md publishes, by the name of their row, and their bounds."""

from __future__ import annotations

from collections.abc import Sequence

from bench.harness.figures import Load, Row, median, median_load

TOLERANCE = 0.76
"""The share of a claimed speed that must remain: noise stays above it, and a loss of a third does not."""

RATES: dict[str, float] = {}
COSTS: dict[str, float] = {}


def bound(claim: str) -> float | None:
    """Return the lowest ratio of a rate, or the highest of a cost; None if it is not published."""
    if claim in RATES:
        return round(RATES[claim] * TOLERANCE, 3)
    if claim in COSTS:
        return round(COSTS[claim] / TOLERANCE, 3)
    return None


def compare(claim: str, ours: Sequence[float], unit: str, peer: Sequence[float], note: str = "") -> Row:
    """Return the medians of rounds that were taken in turns, with the spread of their ratios."""
    ratios = [our_figure / peer_figure for our_figure, peer_figure in zip(ours, peer, strict=True)]
    return Row(
        claim,
        median(ours),
        unit,
        median(peer),
        bound(claim),
        at_most=claim in COSTS,
        note=note,
        spread=(min(ratios), max(ratios)),
    )


def compare_rates(claim: str, ours: Sequence[Load], peer: Sequence[Load]) -> Row:
    note = f"p99 {median_load(ours).p99_ms:.0f} and {median_load(peer).p99_ms:.0f} ms"
    return compare(claim, [load.ops_per_s for load in ours], "/s", [load.ops_per_s for load in peer], note)


def compare_times(claim: str, ours: Sequence[Load], peer: Sequence[Load]) -> Row:
    return compare(claim, [load.p50_ms for load in ours], "ms", [load.p50_ms for load in peer])
