"""Decides when a member sends its clients away, so that those behind a balancer dial another member."""

from __future__ import annotations

import time
from collections.abc import Callable

from raftos.consensus.base import Consensus, Role
from raftos.member.reads import StateReads

LASTING_S = 2.0
"""Longer than an ordinary election."""
OBSERVE_S = 0.5


class CutOffTimer:
    """Measures how long a member has been cut off. `reason()` says why it is so now, or returns None."""

    def __init__(self, consensus: Consensus, reads: StateReads, reason: Callable[[], str | None]) -> None:
        self._consensus = consensus
        self._reads = reads
        self._reason = reason
        self._since_s: float | None = None
        self._lag_s = 0.0

    def observe(self) -> None:
        """Sample the member's condition. Call it every `OBSERVE_S`, so that idle time counts too."""
        self._lag_s = self._reads.out_of_contact_ms() / 1000
        if not self._reason():
            self._since_s = None
        elif self._since_s is None:
            self._since_s = time.monotonic()

    def has_lasted(self) -> bool:
        """Return whether the member has been cut off, or unable to apply, for `LASTING_S`."""
        self.observe()
        cut_off_s = 0.0 if self._since_s is None else time.monotonic() - self._since_s
        is_leader = self._consensus.status().role == Role.LEADER
        syncing_s = 0.0 if is_leader else self._consensus.sync_times().running_s()
        return max(cut_off_s, self._lag_s, syncing_s) >= LASTING_S
