"""The ratios that the README claims, and their bounds. A claim with a range is listed with its weaker end."""

from __future__ import annotations

TOLERANCE = 0.76
"""The share of a claimed speed that must remain: noise stays above it, and a loss of a third does not."""

RATES = {
    "batched writes": 1.6,
    "writes for a minute": 1.2,
    "large writes": 0.9,
    "YCSB A": 1.65,
    "YCSB B": 2.2,
    "YCSB E": 1.6,
    "YCSB F": 2.7,
    "gets, puts and listings": 2.0,
    "short tasks": 0.9,
    "small objects": 1.0,
}
COSTS = {
    "single write": 2.0,
    "gRPC write": 4.2,
    "idle memory": 2.6,
    "idle CPU": 1.6,
    "killed leader": 0.075,  # The slower runs' 90 ms, against etcd's 1.2 s.
    "frozen leader": 1.0,  # Against the last release, since a timeout decides it.
}
STRICTER = {
    "batched writes": 1.824,
    "writes for a minute": 0.988,
    "YCSB A": 1.444,
    "short tasks": 0.8,
    "idle CPU": 1.974,
}
"""Bounds that are closer to their claim than the tolerance requires."""


def bound(claim: str) -> float:
    """The lowest ratio of a rate, or the highest of a cost."""
    if claim in STRICTER:
        return STRICTER[claim]
    return round(RATES[claim] * TOLERANCE if claim in RATES else COSTS[claim] / TOLERANCE, 3)
