"""The reference ratios for the rows of docs/performance.md, and their bounds."""

from __future__ import annotations

from collections.abc import Sequence

from bench.harness.figures import Load, Row, median, median_load

TOLERANCE = 0.76
"""The share of a claimed speed that must remain: noise stays above it, and a loss of a third does not."""

RATES = {
    "writes, 64 in flight": 3.32,
    "writes, 256 in flight": 3.66,
    "writes without the SDK, 64 connections": 1.66,
    "linearizable reads, 64 in flight": 3.22,
    "linearizable reads without the SDK, 64 connections": 0.96,
    "writes through a follower, 256 in flight": 0.92,
    "writes with 1,000 watchers, 64 in flight": 0.82,
    "chat posts to ten rooms, 64 in flight": 0.76,
    "puts, 16 blocking": 0.96,
    "puts, 4 blocking": 0.58,
    "puts, 1 blocking": 0.57,
    "gets, 16 blocking": 0.95,
    "gets, 4 blocking": 0.78,
    "gets, 1 blocking": 0.82,
    "queue items, 16 consuming": 0.6,
    "queue items, 4 consuming": 1.07,
    "queue items, 1 consuming": 1.69,
    "A: 50 % gets, 50 % puts": 1.79,
    "B: 95 % gets, 5 % puts": 2.45,
    "E: 95 % listings, 5 % puts": 1.96,
    "F: 50 % gets, 50 % updates": 2.79,
    "70 % gets, 25 % puts, 5 % listings": 1.64,
    "writes of 2 KiB": 1.91,
    "writes of 64 KiB": 0.77,
    "posts, against JetStream that syncs": 0.82,
    "posts, against JetStream's defaults": 0.54,
    "short tasks": 0.56,
    "S3 put of 16 KiB": 0.82,
    "S3 get of 16 KiB": 0.84,
    "S3 put of 250 MB": 1.22,
    "S3 get of 250 MB": 0.99,
    "replicated calls, against PySyncObj": 4.27,
}
COSTS = {
    "one write": 1.93,
    "from a write to a follower's watcher": 2.6,
    "a read with fast syncs": 1.14,
    "a write with fast syncs": 1.25,
    "a read with slow syncs": 0.02,
    "a write with slow syncs": 0.64,
    "write outage after a killed leader": 0.03,
    "idle CPU": 1.16,
    "idle memory": 2.27,
    "memory with many keys": 0.74,
    "a post to 100 followers, against a put": 1.18,
    "a post to 100 followers, against JetStream that syncs": 0.98,
    "a post to 100 followers, against JetStream's defaults": 1.32,
    "a read with fast syncs, against a client of its own": 0.95,
    "a read with slow syncs, against a client of its own": 1.01,
    "one replicated call, against PySyncObj": 8.65,
}
UNPUBLISHED = {"writes for a minute": 0.988}
"""The lowest ratios of rates that the main comparison guards, although the manual does not show them."""


def bound(claim: str) -> float | None:
    """Return the lowest ratio of a rate, or the highest of a cost; None if it has no bound."""
    if claim in RATES:
        return round(RATES[claim] * TOLERANCE, 3)
    if claim in COSTS:
        return round(COSTS[claim] / TOLERANCE, 3)
    return UNPUBLISHED.get(claim)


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
