"""Recognizes the further steps of an audited request, so that the whole gets one audit entry.

A cursor comes from the client, so it proves nothing. A step is left out only if this member has just seen the
same caller act on the same subject.
"""

from __future__ import annotations

import time

PAUSE_S = 60.0
"""A step that follows a longer pause gets an entry of its own."""
MAX_REQUESTS = 1_000
"""Bounds the memory. The next step of a forgotten request gets another entry."""


class Continuations:
    def __init__(self) -> None:
        self._last_step_s: dict[tuple[str, ...], float] = {}
        """By caller, action and subject; the oldest first."""

    def note_step(self, request: tuple[str, ...]) -> bool:
        """Record a successful step, and return whether the same request had one shortly before."""
        now_s = time.monotonic()
        previous_s = self._last_step_s.pop(request, None)
        self._last_step_s[request] = now_s
        if len(self._last_step_s) > MAX_REQUESTS:
            del self._last_step_s[next(iter(self._last_step_s))]
        return previous_s is not None and now_s - previous_s < PAUSE_S
