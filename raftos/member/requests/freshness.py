"""Tracks the age of a member's state, for stale reads and watch bookmarks."""

from __future__ import annotations

from typing import NamedTuple

from raftos.consensus.base import Status


class _Target(NamedTuple):
    """A commit index, and the monotonic time at which it was seen."""

    commit_index: int
    seen_s: float


class Freshness:
    """Tracks how current the local state is.

    `fresh_s` is the latest monotonic time whose known commits have all been applied.
    """

    def __init__(self, fresh_s: float) -> None:
        self.fresh_s = fresh_s
        self._target: _Target | None = None
        """A commit index and when it was seen. A busy follower may never reach the newest one."""

    def observe(self, status: Status, now_s: float) -> None:
        """Advance `fresh_s` if the status shows that the commits known at some time are all applied."""
        if self._target is not None and status.applied_index >= self._target.commit_index:
            self.fresh_s = self._target.seen_s
            self._target = None
        if not status.has_quorum:
            return
        if status.applied_index >= status.commit_index:
            self.fresh_s = now_s
            self._target = None
        elif self._target is None:
            self._target = _Target(status.commit_index, now_s)
