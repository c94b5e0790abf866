"""The record of a target's damage: a marker for each damaged pack or backup.

Any command adds markers, and only `create` removes them. A marker merely has its object read again, so a
wrong one loses nothing.
"""

from __future__ import annotations

import logging

from raftos.backup.leases import Markers
from raftos.backup.results import TargetError
from raftos.common.textinput import WARNINGS

DAMAGE = "damage"
REMEDY = "`raftos backup create` repairs what the cluster still has"


class Damage:
    """Objects are named as in the target, such as `backups/ID`."""

    def __init__(self, target: Markers) -> None:
        self._target = target
        self.seen: dict[str, str] = {}
        """The problem of each object in which this command has found damage."""
        self.has_read_errors = False
        """Whether a pack could not be read. Unlike a wrong checksum, that may pass."""
        self.is_repaired = False
        """Whether there was damage, and this command has left none."""

    def add(self, name: str, problem: str, remedy: str | None = None) -> None:
        """Record damage, and warn of the first. `remedy` is for what no backup can repair."""
        if name in self.seen:
            return
        repair = REMEDY
        try:
            self._target.mark(DAMAGE, name.replace("/", "."))
        except TargetError:
            repair = "run `raftos backup verify` with write access, so that the next backup repairs it"
        if not self.seen:
            logging.getLogger(WARNINGS).warning("in %s, %s; %s", self._target, problem, remedy or repair)
        self.seen[name] = problem

    def recorded(self) -> set[str]:
        """What this command or an earlier one has found."""
        return {label.replace(".", "/") for label in self._target.markers(DAMAGE)}.union(self.seen)

    def clear_except(self, remaining: set[str]) -> None:
        for name in self.recorded() - remaining:
            self._target.unmark(DAMAGE, name.replace("/", "."))
        self.is_repaired = not remaining
