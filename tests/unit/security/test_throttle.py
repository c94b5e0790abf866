"""Counting, logging and throttling of failed authentication attempts."""

from __future__ import annotations

from contextlib import suppress

import structlog

from raftos.security.throttle import AuthThrottle, PasswordThrottle, TooManyGuesses


def test_guesses_are_limited_for_each_address_and_user() -> None:
    def checked(address: str, users: list[str]) -> int:
        count = 0
        for user in users:
            with suppress(TooManyGuesses):
                throttle.admit(address, user)
                throttle.record_failure(address, user)
                count += 1
        return count

    now = [0.0]
    throttle = PasswordThrottle(lambda: now[0])
    assert checked("a", ["ann"] * 500) == checked("b", ["ann"] * 500) == checked("a", ["bob"] * 500) == 10
    assert checked("c", [str(number) for number in range(500)]) == 100
    now[0] += 30
    assert checked("a", ["ann"] * 500) == 3


def test_identical_rejections_are_logged_once_a_minute() -> None:
    now = [0.0]
    refusals = AuthThrottle(lambda: now[0])
    with structlog.testing.capture_logs() as logs:
        for second in range(120):
            now[0] = second
            refusals.note("credential", "10.0.0.1", "wrong")
    assert len(logs) == 2
    assert refusals.counts["credential"] == 120
