"""Decides on which ticks a member commits its applied entries to the state file."""

from __future__ import annotations

import math

from raftos.state.machine import Machine

SAVE_INTERVAL_S = 2.0
"""Each save rewrites every changed page, so writes on many keys cost less when they are saved together."""
PAUSE_S = 0.25
"""After this long without a write, there is nothing to gain from waiting for more."""
RETRY_S = 0.5
"""A failed save is not retried on every tick, because each retry applies the unsaved entries again."""


class SaveSchedule:
    """Saves once writes pause, every SAVE_INTERVAL_S under load, and every RETRY_S after a failure."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._seen_index = 0
        self._changed_s = -math.inf
        self._saved_s = -math.inf

    def is_due(self, now_s: float) -> bool:
        """Return whether to save the state now. Call it on each tick, and save if it returns True."""
        machine = self._machine
        if machine.applied_index != self._seen_index:
            self._seen_index = machine.applied_index
            self._changed_s = now_s
        if machine.is_save_failing:
            is_due = now_s >= self._saved_s + RETRY_S
        else:
            is_due = now_s >= min(self._saved_s + SAVE_INTERVAL_S, self._changed_s + PAUSE_S)
        if is_due:
            self._saved_s = now_s
        return is_due
