"""Exponential backoff for retries and polls."""

from __future__ import annotations

from collections.abc import Iterator


def backoff(first_s: float, max_s: float) -> Iterator[float]:
    """Yield pauses without end, each twice as long as the previous one, up to `max_s`."""
    pause_s = first_s
    while True:
        yield pause_s
        pause_s = min(2 * pause_s, max_s)
