"""Decides on which ticks a member commits its applied entries to the state file."""

from __future__ import annotations

from raftos.state.machine import Machine

SAVE_INTERVAL_S = 0.5


class SaveSchedule:
    """Saves once writes pause for a tick, and every SAVE_INTERVAL_S under load or after a failure."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._seen_index = 0
        self._due_s = 0.0

    def is_due(self, now_s: float) -> bool:
        """Call it on each tick, and save if it returns True."""
        machine = self._machine
        is_idle, self._seen_index = machine.applied_index == self._seen_index, machine.applied_index
        if now_s >= self._due_s or (is_idle and not machine.is_save_failing):
            self._due_s = now_s + SAVE_INTERVAL_S
            return True
        return False
