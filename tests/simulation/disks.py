"""Simulated disks: write latency, full disks and power failures.

A member writes its journal to the simulated disk of `storage.py`, and its state to a real SQLite file. After
a power failure, the journal has what was synced and a prefix of the rest. The state is current, older or
lost.
"""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing

from raftos.consensus.journal import JournalFailed, Write
from raftos.state.db_files import FIRST_NAME, current_file
from tests.simulation.care import Care
from tests.simulation.node import Node
from tests.simulation.timeline import Timeline

RETRY_S = 0.25
"""The retry interval after a write to a full disk, as in the driver."""


class Disks:
    """The current condition of each member's disk, by member name."""

    def __init__(self, time: Timeline, care: Care) -> None:
        self.slow: dict[str, float] = {}
        """The fsync latency of each slow disk, in seconds."""
        self.full_journal: set[str] = set()
        self.full_state: set[str] = set()
        self.synced_in_place = time.random.choice((0.0, 0.5, 0.8, 1.0))
        """The fraction of writes to a fast disk that are synced inline, on the event loop."""
        self._time = time
        self._care = care

    def heal(self) -> None:
        self.slow.clear()
        self.full_journal.clear()
        self.full_state.clear()

    # Writing.

    def write(self, node: Node) -> None:
        """Start writing the journal's buffered records, unless a write is in flight."""
        write = None if node.writing is not None else node.journal.take()
        if write is None:
            return
        node.writing = write
        random, slow_s = self._time.random, self.slow.get(node.name)
        if slow_s is None and random.random() < self.synced_in_place:
            self._written(node, write)
        else:
            delay_s = slow_s or random.expovariate(1 / 0.002)
            node.later(delay_s, lambda: self._written(node, write))

    def _written(self, node: Node, write: Write) -> None:
        """Complete a journal write: within the current turn if it was inline, else between turns."""
        full = node.name in self.full_journal
        if full:
            node.later(RETRY_S, lambda: self._written(node, write))
        else:
            try:
                node.journal.writer.write(write)
            except JournalFailed:
                node.fail("failed sync")
                return
            node.writing = None
            node.journal.finish(write)
        self.trouble(node, "journal", full=full)
        if full:
            return
        asked = node.replica.synced(self._time.now) and self._care.syncs_ask
        if asked or not node.running:
            node.kick()

    def trouble(self, node: Node, where: str, *, full: bool) -> None:
        """Notify the replica, as the driver does, when a disk becomes full or recovers."""
        before = bool(node.trouble)
        if full:
            node.trouble[where] = f"the disk of the {where} is full"
        else:
            node.trouble.pop(where, None)
        if bool(node.trouble) != before:
            self._time.note("trouble", node.name, *node.trouble)
            node.replica.set_trouble(self._time.now, next(iter(node.trouble.values()), None))
            node.kick()

    # Power failures and process kills.

    def lose_power(self, node: Node) -> None:
        """Simulate a power failure, possibly during a write, which may then be partly on disk."""
        self.stop_process(node)
        node.storage.crash(self._time.random)
        node.shelf_disk.crash(self._time.random)

    def stop_process(self, node: Node) -> None:
        """Simulate a process kill: a write in flight may reach the page cache, but is not synced."""
        if node.failed:
            node.storage.drop_clean_pages()
        elif node.writing is not None and self._time.random.random() < 0.7:
            with node.storage.without_power():
                node.journal.writer.write(node.writing)

    def forget_state(self, node: Node) -> None:
        """Roll the state back as a power failure may: not at all, to an earlier copy, or to nothing."""
        kept = self._time.random.choice(("all", "earlier", "none"))
        if kept != "all":
            shutil.rmtree(node.folder)
        if kept == "earlier" and node.earlier.is_file():
            node.folder.mkdir()
            shutil.copy(node.earlier, node.folder / FIRST_NAME)

    def forget_all(self, node: Node) -> None:
        """Delete the member's state, but not its journal."""
        shutil.rmtree(node.folder, ignore_errors=True)

    def flip_bit(self, node: Node) -> bool:
        """Flip a bit of the journal; False if it is empty. `node.intact` keeps the undamaged disk."""
        if node.storage.is_empty:
            return False
        node.intact = node.storage.copy()
        name, offset = node.storage.flip_bit(self._time.random)
        self._time.note("flip", node.name, name, offset)
        return True

    def remember_state(self, node: Node) -> None:
        """Save a copy of the state, to which a later power failure may roll back."""
        with closing(sqlite3.connect(current_file(node.folder))) as state:
            node.earlier.unlink(missing_ok=True)
            with closing(sqlite3.connect(node.earlier)) as earlier:
                state.backup(earlier)
