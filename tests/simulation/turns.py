"""The turns (event loop iterations) of a simulated member, which mirror the production driver.

A turn steps the replica on its batched inputs, then sends frames, starts the next disk write, completes calls
and applies committed entries. Some writes are synced inline, and their acknowledgements are sent immediately.
An input that requests no step gets none.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from raftos.consensus.raft.core import Output
from raftos.consensus.raft.replication import COMMIT_NOTICE_DELAY_S
from raftos.state.events import EventBatch
from tests.simulation.disks import RETRY_S, Disks
from tests.simulation.history import History
from tests.simulation.ledger import Ledger
from tests.simulation.node import Node
from tests.simulation.timeline import Timeline
from tests.simulation.wires import Wires

LONG_TURN = 0.05
"""The probability, after each apply, that the turn ends early and lets other events run."""
REMEMBERED = 0.02
"""The probability, after each apply, of saving the state as a rollback point for a power failure."""


class Turns:
    """Runs the turns of all members, and records their effects in the history and ledger."""

    def __init__(self, time: Timeline, wires: Wires, disks: Disks, history: History, ledger: Ledger) -> None:
        self.calls: dict[object, Callable[[object], None]] = {}
        """The completion callback of each call in flight, by token."""
        self._time = time
        self._wires = wires
        self._disks = disks
        self._history = history
        self._ledger = ledger

    def take(self, node: Node) -> None:
        node.kicked = False
        if node.failed:
            return
        node.running = True
        self._step(node)
        while output := node.replica.take():
            self._handle_output(node, output)
            if output.committed and self._time.random.random() < LONG_TURN:
                node.kick()
                break
        self._write_and_send(node)
        node.running = False
        if node.replica.core.is_leader:
            self._history.leads(node.name, node.replica.core.term)
            self._time.happened["turns with over four entries in flight"] += (
                len(node.replica.proposals._in_flight) > 4
            )
            self._time.happened["turns with overlapping read rounds"] += (
                len(node.replica.barriers._rounds) > 1
            )
        if node.replica.replication.has_unannounced_commit and not node.waking:
            node.waking = True
            node.later(COMMIT_NOTICE_DELAY_S, lambda: self._wake(node))
        node.miss_no_step()

    def _step(self, node: Node) -> None:
        node.stepped_at = self._time.now
        node.replica.step(self._time.now)

    def _wake(self, node: Node) -> None:
        node.waking = False
        node.kick()

    def _handle_output(self, node: Node, output: Output) -> None:
        self._wires.send(node.name, output.frames)
        self._write_and_send(node)
        for token, value in output.done:
            ended = self.calls.pop(token, None)
            if ended is not None:
                ended(value)
        if output.offers:
            node.shelf.offered(output.offers)
        if output.committed:
            self._apply(node, output.committed)

    def _write_and_send(self, node: Node) -> None:
        """Write the journal and send the resulting frames before applying, since peers are waiting."""
        self._disks.write(node)
        self._wires.send(node.name, node.replica.take_frames())

    def _apply(self, node: Node, entries: list[tuple[int, bytes]]) -> None:
        for index, payload in entries:
            self._history.handed_over(node.name, index, payload)
        node.stuck += entries
        self._apply_stuck(node)

    def _apply_stuck(self, node: Node) -> None:
        if not node.stuck:
            return  # An installed snapshot already covers the entries.
        full = node.name in self._disks.full_state
        self._disks.trouble(node, "state", full=full)
        if full:
            node.later(RETRY_S, lambda: self._apply_again(node))
            return
        entries, node.stuck = node.stuck, []
        machine, now = node.machine, self._time.now
        results = machine.apply(entries)
        self._history.applied(node.name, machine, now)
        self._time.note("apply", node.name, machine.applied_index, machine.state_hash.hex()[:8])
        indexes = [index for index, _ in entries]
        node.replica.applied(now, list(zip(indexes, results, strict=True)), machine.time_ms)
        self._step(node)
        if self._time.random.random() < REMEMBERED:
            self._disks.remember_state(node)

    def _apply_again(self, node: Node) -> None:
        self._apply_stuck(node)
        node.kick()

    def publish_events(self, node: Node, batches: Sequence[EventBatch]) -> None:
        """Pass a member's applied events to the ledger and to its open streams."""
        self._ledger.record(node.name, batches)
        for stream in node.streams:
            stream.tell(batches)
