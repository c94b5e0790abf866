"""One node of the simulated cluster: its disks, its current incarnation, and a check for missed wakeups.

A replica steps only when an input requests it. That makes the production driver fast, but a missing request
would stall it. So when no step is scheduled, the simulation takes one anyway and checks that it does nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Protocol

from raftos.consensus.configuration import Configuration
from raftos.consensus.journal import Journal, Write
from raftos.consensus.raft.core import Offer
from raftos.consensus.raft.guard import SafetyViolation
from raftos.consensus.raft.messages import SnapshotPiece, SnapshotWanted
from raftos.consensus.raft.replica import RaftReplica
from raftos.consensus.snapshots.manager import SnapshotManager
from raftos.state.events import EventBatch
from raftos.state.machine import Machine
from raftos.state.reader import Reader
from tests.simulation.history import Violation
from tests.simulation.storage import SimulatedStorage
from tests.simulation.timeline import Timeline

BATCH_DELAY_S = 0.0005
"""The longest time that an input waits to be batched with others into one turn."""


class Listening(Protocol):
    """An open stream of events."""

    def tell(self, batches: Sequence[EventBatch]) -> None: ...

    def cut(self) -> None: ...


class Shelving(Protocol):
    """The snapshot handling of one incarnation of a member."""

    keeper: SnapshotManager

    def tick(self) -> None: ...

    def offered(self, offers: list[Offer]) -> None: ...

    def received(self, peer: str, generation: int, message: SnapshotWanted | SnapshotPiece) -> None: ...


class Node:
    """A simulated host: disks that survive crashes, and a replica while it is running."""

    stop: Callable[[str], None]
    """Stops the current incarnation, given a reason."""
    turn: Callable[[], None]
    """Runs one turn, which processes the batched inputs."""

    def __init__(self, name: str, folder: Path, time: Timeline, first: Configuration) -> None:
        self.name = name
        self.first = first
        """The initial configuration, used until the log contains one."""
        self._time = time
        self.folder = folder
        self.earlier = folder.with_name(f"{name}-earlier")
        self.storage = SimulatedStorage()
        self.shelf_disk = SimulatedStorage()
        """The disk that holds the node's snapshots."""
        self.incarnation = 0
        self.intact: SimulatedStorage | None = None
        """A copy of the journal's disk from before a bit was flipped."""
        self.lost = False
        """Whether the node rejected its damaged journal, and so stays down."""
        self.gone = False
        """Whether the node was removed from the cluster and has stopped."""
        self.up = False
        self.replica: RaftReplica
        self.journal: Journal
        self.machine: Machine
        self.reader: Reader
        self.shelf: Shelving
        self.begin_life()

    def begin_life(self) -> None:
        """Reset the in-memory state for a new incarnation."""
        self.paused = self.failed = False
        self.missed: list[Callable[[], None]] = []
        self.writing: Write | None = None
        self.stuck: list[tuple[int, bytes]] = []
        """Committed entries that are not applied yet."""
        self.trouble: dict[str, str] = {}
        self.streams: list[Listening] = []
        """The open event streams of this incarnation."""
        self.kicked = self.running = self.waking = False
        """Whether a turn is scheduled, is running, and is scheduled for a delayed commit notice."""
        self.stepped_at = self._time.now

    def on(self, incarnation: int, event: Callable[[], None]) -> None:
        """Run an event of an incarnation: dropped after its crash, and deferred while it is paused."""
        if self.up and self.incarnation == incarnation:
            if self.paused:
                self.missed.append(lambda: self.on(incarnation, event))
                return
            try:
                event()
            except SafetyViolation as violation:
                raise Violation(f"{self.name}: {violation}") from violation

    def later(self, delay: float, event: Callable[[], None]) -> None:
        """Schedule an event for the current incarnation."""
        self._time.after(delay, partial(self.on, self.incarnation, event))

    def resume(self) -> None:
        """End a pause, and run the events that were deferred during it."""
        missed, self.missed, self.paused = self.missed, [], False
        for event in missed:
            event()

    def kick(self) -> None:
        """Schedule a turn to process the pending inputs, unless one is scheduled."""
        if not self.kicked:
            self.kicked = True
            self.later(BATCH_DELAY_S * self._time.random.random(), self.turn)

    def fail(self, reason: str) -> None:
        """Stop processing immediately, because continuing could lose data, and exit shortly after."""
        self.failed = True
        self.later(0.01 * self._time.random.random(), lambda: self.stop(reason))

    def close(self) -> None:
        """Close the state machine and its reader, leaving the files in place."""
        self.reader.close()
        self.machine.close()

    def miss_no_step(self) -> None:
        """Raise Violation if the replica has work to do but no turn is scheduled."""
        if not self.kicked and not self.failed and (undone := self.left_undone()):
            raise Violation(f"{self.name} was not woken, but has left undone: {undone}")

    def left_undone(self) -> str:
        """Take an unscheduled step, and describe the work that it found; empty if there was none.

        The step uses the time of the previous one, because work that falls due with time belongs to the next
        tick.
        """
        replica, journal = self.replica, self.journal
        if replica._tick_needed or self._may_commit():
            return "commit"
        position, committed = journal.position, replica.core.engine.commit_index
        replica.step(self.stepped_at)
        output = replica.core.output
        undone = {
            "send": output.frames,
            "commit": replica.core.engine.commit_index > committed,
            "apply": output.committed,
            "end calls": output.done,
            "propose": journal.position > position,
            "write": self.writing is None and journal.position > journal.synced_position,
        }
        return ", ".join(what for what, is_left in undone.items() if is_left)

    def _may_commit(self) -> bool:
        """Whether this leader has an uncommitted entry that PySyncObj knows a quorum to have."""
        core, log = self.replica.core, self.journal
        if not core.is_leader:
            return False
        engine = core.engine
        matched = [engine._SyncObj__raftMatchIndex[node] for node in engine._SyncObj__otherNodes]
        majority = (len(matched) + 1) // 2 + 1
        quorum_index = sorted([*matched, log.synced_index])[-majority]
        index = min(quorum_index, log.synced_index)
        return bool(index > core.engine.commit_index and log.term_at(index) == core.term)
