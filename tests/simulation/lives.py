"""The life cycle of simulated members: start from disk, pause, and crash.

Each start is a new incarnation, and events scheduled in one never run in the next. Events of a paused member
are queued, and all run when it resumes.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from random import Random
from unittest.mock import patch

from raftos.consensus.journal import CorruptJournal, Journal, JournalIdentity
from raftos.consensus.raft.guard import Rules
from raftos.consensus.raft.replica import RaftReplica
from raftos.consensus.saves import SaveSchedule
from raftos.consensus.snapshots import SnapshotStore
from raftos.consensus.startup import Opened, open_member
from raftos.errors import StartupError
from raftos.state.domain import Domain
from raftos.state.machine import Machine
from raftos.state.reader import LocalReader
from tests.simulation.care import Care
from tests.simulation.disks import Disks
from tests.simulation.history import History, Violation
from tests.simulation.node import Node
from tests.simulation.plan import Plan
from tests.simulation.saves import interrupt
from tests.simulation.snapshots import Shelf
from tests.simulation.storage import SimulatedStorage
from tests.simulation.timeline import Timeline
from tests.simulation.turns import Turns
from tests.simulation.wires import Wires

TICK_S, CALM_TICK_S = 0.02, 0.05
"""The tick interval without a leader and with one, as in the production driver."""
CLUSTER_EPOCH_MS = 1_700_000_000_000
WALL_CLOCKS_DIFFER_MS = 30_000
RESTART_S = 0.5
"""The longest delay before a member that stopped itself is restarted."""
CAMPAIGN_PROBABILITY = 0.01
"""The probability per tick that a member campaigns needlessly, if `lets_lead` is disabled."""


class Lives:
    """Starts and stops the members of one run."""

    def __init__(
        self,
        time: Timeline,
        nodes: dict[str, Node],
        wires: Wires,
        disks: Disks,
        turns: Turns,
        history: History,
        domains: Sequence[Domain],
        rules: Rules,
        care: Care,
        plan: Plan,
    ) -> None:
        self._time = time
        self._nodes = nodes
        self._wires = wires
        self._disks = disks
        self._turns = turns
        self._history = history
        self._domains = domains
        self._rules = rules
        self._care = care
        self._plan = plan
        self.walls_ms = defaultdict[str, int](
            lambda: CLUSTER_EPOCH_MS + time.random.randrange(WALL_CLOCKS_DIFFER_MS)
        )
        """Each member's wall clock at simulated time 0."""
        self._saves: dict[str, SaveSchedule] = {}
        self.refused = 0
        """The number of members that rejected a damaged journal."""

    def start(self, name: str) -> None:
        """Start a member unless it is running. Raises Violation if it mishandles its disk."""
        node = self._nodes[name]
        if node.up or node.lost or node.gone or not self._open_journal(node):
            return
        node.incarnation += 1
        node.up = True
        node.begin_life()
        opened = self._open_state(node)
        node.replica = RaftReplica(
            member_id=name,
            configuration=node.first,
            journal=node.journal,
            applied_index=node.machine.applied_index,
            time_ms=node.machine.time_ms if self._care.keeps_time else 0,
            wall_ms=self.walls_ms[name] + int(1000 * self._time.now),
            now=self._time.now,
            random=Random(self._time.random.random()),
            timings=self._plan.timings,
            rules=self._rules,
        )
        node.replica.watching = node.incarnation % 2 == 1
        shelf = node.shelf = Shelf(node, self._time, self._wires, self._history, self._care)
        shelf.open(opened, self._plan.policy)
        self._time.note("start", name, node.journal.last_index, node.machine.applied_index)
        node.on(node.incarnation, lambda: self._tick(node))

    def _open_journal(self, node: Node) -> bool:
        """Open the journal, and return whether that worked. Damage must be rejected or have no effect."""
        node.storage.notices_failure = self._care.notices_failed_sync
        try:
            node.journal = self._journal(node.name, node.storage)
        except CorruptJournal as error:
            if node.intact is None:
                raise Violation(f"{node.name} refuses a journal that nobody damaged: {error}") from error
            self._time.note("refuse", node.name, error.name, error.offset)
            node.lost = True
            self.refused += 1
            return False
        except StartupError as failure:
            self._time.note("start", node.name, type(failure.__cause__).__name__)
            self._start_again(node)
            return False
        if node.intact is not None and _contents(node.journal) != _contents(
            self._journal(node.name, node.intact)
        ):
            raise Violation(f"{node.name} starts from a damaged journal as if nothing had happened")
        node.intact = None
        return True

    def _journal(self, name: str, storage: SimulatedStorage) -> Journal:
        plan, identity = self._plan, JournalIdentity("simulated", name)
        with nullcontext() if self._care.syncs_at_start else storage.without_power():
            return Journal.open(
                storage, identity, segment_bytes=plan.segment_bytes, cache_bytes=plan.cache_bytes
            )

    def _open_state(self, node: Node) -> Opened:
        node.shelf_disk.is_synced = self._care.syncs_snapshots
        snapshots = SnapshotStore(node.shelf_disk, "simulated")
        try:
            opened = open_member(node.journal, snapshots, node.folder, self._open_machine)
        except StartupError as error:
            raise Violation(f"{node.name} cannot start: {error}") from error
        node.machine = opened.machine
        node.machine.on_events(lambda batches: self._turns.publish_events(node, batches))
        node.machine.on_replaced(lambda: _cut_streams(node))
        node.machine.write_behind = True
        self._saves[node.name] = SaveSchedule(node.machine)
        # A real time limit would make a seed's result depend on the machine's load.
        with patch.object(LocalReader, "_scan_s", math.inf):
            node.reader = node.machine.local_reader()
        return opened

    def _open_machine(self, folder: Path) -> Machine:
        return Machine(folder, cluster_id="simulated", domains=self._domains)

    def _tick(self, node: Node) -> None:
        is_calm = node.replica.core.leader is not None
        node.later(CALM_TICK_S if is_calm else TICK_S, lambda: self._tick(node))
        node.replica.tick(self._time.now)
        if self._saves[node.name].is_due(self._time.now):
            node.machine.save()
        node.shelf.tick()
        if node.replica.core.expelled is not None:
            self.retire(node.name)
            return
        may_campaign = not self._care.lets_lead and node.replica.core.member_id in node.replica.core.voters
        if may_campaign and self._time.random.random() < CAMPAIGN_PROBABILITY:
            node.replica.elections._start_pre_vote(transfer=True)
        node.kick()

    def crash(self, name: str) -> None:
        """Cut a member's power, losing what it has not synced."""
        node = self._nodes[name]
        if node.up:
            self._end(node, "crash")
            self._disks.lose_power(node)
            self._disks.forget_state(node)

    def kill(self, name: str) -> None:
        """Kill a member's process; its unsynced writes stay in the page cache."""
        node = self._nodes[name]
        if node.up:
            self._end(node, "kill")
            self._disks.stop_process(node)

    def retire(self, name: str) -> None:
        """Stop permanently a member that was removed or never admitted."""
        node = self._nodes[name]
        if node.up:
            self._end(node, "retire")
        node.gone = True

    def stop(self, node: Node, reason: str) -> None:
        """Stop a member whose disk failed, and restart it from what is durable."""
        self._end(node, reason)
        self._start_again(node)

    def _start_again(self, node: Node) -> None:
        node.storage.crash(self._time.random)
        node.shelf_disk.crash(self._time.random)
        self._time.after(RESTART_S * self._time.random.random(), lambda: self.start(node.name))

    def _end(self, node: Node, how: str) -> None:
        self._time.note(how, node.name)
        self._wires.close_links(node.name)
        node.up = False
        node.incarnation += 1
        for stream in list(node.streams):
            stream.cut()
        interrupt(node, self._time.happened)

    def pause(self, name: str) -> None:
        self._time.note("pause", name)
        self._nodes[name].paused = True

    def resume(self, name: str) -> None:
        self._time.note("resume", name)
        self._nodes[name].resume()

    def heal(self) -> None:
        """Start or resume every member."""
        for name, node in self._nodes.items():
            node.storage.mend()
            if node.up and node.paused:
                self.resume(name)
            self.start(name)


def _cut_streams(node: Node) -> None:
    """Cut a member's streams after a snapshot install, so that watchers resume and miss no events."""
    for stream in list(node.streams):
        stream.cut()


def _contents(journal: Journal) -> tuple[object, ...]:
    """A journal's term, vote and entries, for comparison."""
    return journal.term, journal.vote, journal.entries(journal.first_index)
