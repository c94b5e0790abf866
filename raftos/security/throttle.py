"""Counts and logs rejected requests, and limits the guessing of passwords. Tokens are too long to guess.

| kind         | what was rejected                                               |
|--------------|-----------------------------------------------------------------|
| `connection` | a connection that failed its handshake or exceeded a limit      |
| `credential` | an invalid token or password                                    |
| `permission` | a request that the token's role does not allow                  |
| `peer`       | a connection to the peer port that is not from a member         |
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Hashable
from typing import Literal

import structlog

from raftos.errors import LimitReached

Kind = Literal["connection", "credential", "permission", "peer"]

REPEAT_S = 60.0
ALLOWED = 10
"""The burst of wrong passwords that one address may send for one user."""
GUESS_INTERVAL_S = 10.0
"""The time between guesses after that burst."""
USERS_PER_ADDRESS = 10
"""For all users together, an address may guess this many times as much. Many people may share it."""
MAX_REMEMBERED = 10_000
"""Maximum client addresses and rejection reasons tracked, so that clients cannot exhaust memory."""

_log = structlog.get_logger(__name__)


class AuthThrottle:
    """Tracks a member's rejected requests since startup. `clock` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.counts: Counter[Kind] = Counter()
        self._clock = clock
        self._logged: dict[tuple[Kind, str, str], float] = {}

    def count_peer(self) -> None:
        """Count a rejected connection to the peer port. The peer transport logs it itself."""
        self.counts["peer"] += 1

    def note(self, kind: Kind, address: str, reason: str) -> None:
        """Count a rejection, and log it unless an identical one was logged in the last minute."""
        self.counts[kind] += 1
        now_s = self._clock()
        key = (kind, address, reason)
        if now_s - self._logged.get(key, -REPEAT_S) < REPEAT_S:
            return
        if len(self._logged) >= MAX_REMEMBERED:
            self._logged.clear()
        self._logged[key] = now_s
        _log.warning("refused", kind=kind, remote=address, reason=reason)


class TooManyGuesses(LimitReached):
    """The password was not checked."""

    retry_after_s = 1


class _Buckets:
    """A leaky bucket for each key, stored as the time at which it is empty."""

    def __init__(self, burst: int, interval_s: float) -> None:
        self._burst = burst
        self._interval_s = interval_s
        self._empty_s: dict[Hashable, float] = {}

    def wait_s(self, key: Hashable, now_s: float) -> float:
        return self._empty_s.get(key, now_s) - now_s - (self._burst - 1) * self._interval_s

    def add(self, key: Hashable, now_s: float) -> None:
        self._empty_s[key] = max(now_s, self._empty_s.pop(key, now_s)) + self._interval_s
        if len(self._empty_s) > MAX_REMEMBERED:
            del self._empty_s[next(iter(self._empty_s))]


class PasswordThrottle:
    """Limits the password checks of each address. No address can affect another."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._by_user = _Buckets(ALLOWED, GUESS_INTERVAL_S)
        self._by_address = _Buckets(ALLOWED * USERS_PER_ADDRESS, GUESS_INTERVAL_S / USERS_PER_ADDRESS)

    def admit(self, address: str, user: str) -> None:
        """Raises TooManyGuesses. That does not prolong the wait."""
        now_s = self._clock()
        wait_s = max(
            self._by_user.wait_s((address, hash(user)), now_s), self._by_address.wait_s(address, now_s)
        )
        if wait_s > 0:
            error = TooManyGuesses(f"too many failed logins from this address; wait {math.ceil(wait_s)} s")
            error.retry_after_s = math.ceil(wait_s)
            raise error

    def record_failure(self, address: str, user: str) -> None:
        self._by_user.add((address, hash(user)), self._clock())  # The name may have any length.
        self._by_address.add(address, self._clock())
