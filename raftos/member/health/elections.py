"""Warns of repeated elections.

The count is in memory on purpose. Between two of its own restarts, a member sees each other voter restart at
most twice, so no series of rolling restarts reaches two elections per voter.
"""

from __future__ import annotations

import time
from collections import deque

from raftos.consensus.base import Status
from raftos.member.health.alarms import ELECTIONS
from raftos.rpc.cluster import Alarm

WINDOW_S = 30 * 60
ELECTIONS_PER_VOTER = 2
MIN_ELECTIONS = 6
"""The threshold of three voters, which also applies to fewer."""


class ElectionCounter:
    """Counts the terms in which this member has seen a leader, apart from the first."""

    def __init__(self) -> None:
        self._term: int | None = None
        self._elected_at_s: deque[float] = deque()
        self._threshold = MIN_ELECTIONS

    def observe(self, status: Status) -> None:
        """Count an election if the status shows a leader in a new term."""
        now_s = time.monotonic()
        self._threshold = max(MIN_ELECTIONS, ELECTIONS_PER_VOTER * len(status.voters))
        if status.leader_id is not None and status.term != self._term:
            if self._term is not None:
                self._elected_at_s.append(now_s)
            self._term = status.term
        while self._elected_at_s and now_s - self._elected_at_s[0] > WINDOW_S:
            self._elected_at_s.popleft()

    def warnings(self) -> list[Alarm]:
        if len(self._elected_at_s) < self._threshold:
            return []
        # The text is the same on all members, so that the status shows it once.
        text = f"the cluster has had {self._threshold} or more elections within {WINDOW_S // 60} minutes"
        return [Alarm(ELECTIONS, f"{text}; check the members' CPU, disks and network")]
