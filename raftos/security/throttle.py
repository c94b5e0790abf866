"""Counts, logs and rate-limits failed authentication attempts.

Whoever shows wrong credentials again and again from one address is told to wait. A right one is let in,
whatever came before it: an address may be that of a whole office.

| kind         | what was refused                                                |
|--------------|-----------------------------------------------------------------|
| `connection` | a connection that never began to speak as it has to             |
| `credential` | a token or a password that is none of this cluster              |
| `permission` | a request that the role of its token does not allow             |
| `peer`       | whoever came to the port for peers and is none                  |
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from typing import Literal

import structlog

Kind = Literal["connection", "credential", "permission", "peer"]

REPEAT_S = 60.0
ALLOWED = 10
"""Wrong credentials from one address at once; one more each second."""
MAX_REMEMBERED = 10_000
"""Addresses, or reasons: strangers can make up both."""

_log = structlog.get_logger(__name__)


class AuthThrottle:
    """The refusals of one member since it started. `clock` gives monotonic seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.counts: Counter[Kind] = Counter()
        self._clock = clock
        self._logged: dict[tuple[Kind, str, str], float] = {}
        self._debts: dict[str, tuple[float, float]] = {}
        """By address, how many wrong credentials count still, and as of when."""

    def count_peer(self) -> None:
        """Count a stranger at the port for peers, whom the links log themselves."""
        self.counts["peer"] += 1

    def note(self, kind: Kind, address: str, reason: str) -> None:
        """Count one, and log it unless the same was logged in the last minute."""
        self.counts[kind] += 1
        now_s, what = self._clock(), (kind, address, reason)
        if now_s - self._logged.get(what, -REPEAT_S) < REPEAT_S:
            return
        if len(self._logged) >= MAX_REMEMBERED:
            self._logged.clear()
        self._logged[what] = now_s
        _log.warning("refused", kind=kind, remote=address, reason=reason)

    def wait_s(self, address: str) -> int:
        """Note a wrong credential; for how many seconds to wait before the next, 0 while there are few."""
        now_s = self._clock()
        debt, since_s = self._debts.pop(address, (0.0, now_s))
        debt = max(0.0, debt - (now_s - since_s)) + 1
        if len(self._debts) >= MAX_REMEMBERED:
            del self._debts[next(iter(self._debts))]
        self._debts[address] = (min(debt, 6.0 * ALLOWED), now_s)
        return max(0, int(debt) - ALLOWED)
