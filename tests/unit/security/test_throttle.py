"""Strangers who are refused: counted, logged rarely, and told to wait when they go on."""

from __future__ import annotations

import structlog

from raftos.security.throttle import ALLOWED, AuthThrottle


def test_who_guesses_is_told_to_wait_and_forgiven_with_time() -> None:
    """Each address for itself: ten at once, then one a second."""
    now = [0.0]
    refusals = AuthThrottle(lambda: now[0])
    assert [refusals.wait_s("a") for _ in range(ALLOWED + 2)] == [*[0] * ALLOWED, 1, 2]
    assert refusals.wait_s("b") == 0
    now[0] += 3
    assert refusals.wait_s("a") == 0
    for _ in range(1_000):
        refusals.wait_s("a")
    now[0] += 60
    assert refusals.wait_s("a") == 0


def test_the_same_refusal_is_logged_once_a_minute() -> None:
    """All of them are counted."""
    now = [0.0]
    refusals = AuthThrottle(lambda: now[0])
    with structlog.testing.capture_logs() as logs:
        for second in range(120):
            now[0] = second
            refusals.note("credential", "10.0.0.1", "wrong")
    assert (len(logs), refusals.counts["credential"]) == (2, 120)
