"""Enables every feature level on a state machine, as happens shortly after bootstrap."""

from __future__ import annotations

from raftos.levels import LEVEL
from raftos.state.machine import Machine
from raftos.state.migrations import migrate
from raftos.state.tally import CLUSTER_LEVEL


def enabled(machine: Machine) -> Machine:
    """Enable the latest feature level directly, without log entries, and return the state machine."""
    machine._writer.tallies.values[CLUSTER_LEVEL] = LEVEL
    machine._db.execute("BEGIN")
    migrate(machine._db, LEVEL)
    machine._writer.tallies.save()
    machine._db.execute("COMMIT")
    machine._writer.tallies.commit()
    return machine
