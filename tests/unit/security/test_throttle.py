"""Counting, logging and throttling of failed authentication attempts."""

from __future__ import annotations

import structlog

from raftos.security.throttle import ALLOWED, AuthThrottle


def test_failed_attempts_are_throttled_per_address_and_decay() -> None:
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


def test_identical_rejections_are_logged_once_a_minute() -> None:
    now = [0.0]
    refusals = AuthThrottle(lambda: now[0])
    with structlog.testing.capture_logs() as logs:
        for second in range(120):
            now[0] = second
            refusals.note("credential", "10.0.0.1", "wrong")
    assert (len(logs), refusals.counts["credential"]) == (2, 120)
