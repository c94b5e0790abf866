"""The ratios that the README claims, and their bounds. A claim with a range is listed with its weaker end."""

from __future__ import annotations

TOLERANCE = 0.76
"""The share of a claimed speed that must remain: noise stays above it, and a loss of a third does not."""

RATES = {
    "batched writes": 2.4,
    "writes for a minute": 1.3,
    "large writes": 0.7,
    "YCSB A": 1.9,
    "YCSB B": 2.0,
    "YCSB E": 1.45,
    "YCSB F": 2.1,
    "gets, puts and listings": 1.6,
    "short tasks": 0.9,
    "small objects": 0.9,
}
COSTS = {
    "single write": 2.0,
    "gRPC write": 4.7,
    "idle memory": 2.6,
    "idle CPU": 1.5,
    "killed leader": 0.075,  # 90 ms, against etcd's 1.2 s.
    "frozen leader": 1.0,  # Against the last release, since a timeout decides it.
}
STRICTER = {"large writes": 0.6, "short tasks": 0.8}
"""Bounds that are closer to their claim than the tolerance requires."""


def bound(claim: str) -> float:
    """The lowest ratio of a rate, or the highest of a cost."""
    if claim in STRICTER:
        return STRICTER[claim]
    return round(RATES[claim] * TOLERANCE if claim in RATES else COSTS[claim] / TOLERANCE, 3)
