"""Finds the submissions that fit into the rooms of the nodes, and remembers those that do not.

For each page and node, a search has the rows that may fit. Rows are only ruled out, until the node gains room
or a row is added. So a request that did not fit costs nothing until it could, and a round that ran out of
budget loses none of its work.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import takewhile
from weakref import WeakKeyDictionary

import msgspec

from raftos.scheduler.bitmaps import Column
from raftos.scheduler.fit import Room
from raftos.scheduler.index import Entry, Page


class OutOfBudget(Exception):
    """The round must let the event loop run. The next one continues."""


class Budget(msgspec.Struct):
    """The work of one round. A step is one comparison of a page with a node, and takes microseconds."""

    limit: float
    steps: int = 0

    @property
    def is_spent(self) -> bool:
        return self.steps >= self.limit

    def spend(self, steps: int) -> None:
        """Count steps. Raises OutOfBudget at the limit.

        Call this only after progress that the next round will not have to repeat.
        """
        self.steps += steps
        if self.is_spent:
            raise OutOfBudget


class _Findings(msgspec.Struct):
    """What a search knows about one page."""

    gains: int = 0
    """The search's count of gains when these findings were last updated."""
    candidates: int = 0
    """The rows that are not ruled out."""
    is_exact: bool = False
    """Whether the candidates were narrowed since they last grew."""
    by_node: dict[str, int] = {}
    """The rows of which one task may fit. Nodes that have none are left out."""
    compared: dict[str, Room] = {}
    """The room for which those rows are exact."""


class Search:
    def __init__(self) -> None:
        self._rooms: dict[str, Room] = {}
        self._gains = 0
        """How often any node has gained room."""
        self._gained: dict[str, int] = {}
        """The number of each node's last gain of room, in ascending order."""
        self._findings: WeakKeyDictionary[Page, _Findings] = WeakKeyDictionary()

    def update(self, rooms: Mapping[str, Room]) -> Search:
        """Replace all rooms."""
        for name in self._rooms.keys() - rooms.keys():
            del self._rooms[name], self._gained[name]
        for name, room in rooms.items():
            if room is not self._rooms.get(name):
                self.set(name, room)
        return self

    def set(self, name: str, room: Room) -> None:
        """Replace one node's room. If it has grown in any way, all rows may fit there again."""
        if name not in self._rooms or not self._rooms[name].covers(room):
            self._gains += 1
            self._gained.pop(name, None)  # Moves it to the end.
            self._gained[name] = self._gains
        self._rooms[name] = room

    def candidates(self, page: Page) -> int:
        """The rows that are not ruled out."""
        return self._findings_of(page).candidates & page.rows

    def exact(self, page: Page, budget: Budget) -> int:
        """The rows that fit, provided that no room has ever shrunk."""
        findings = self._findings_of(page)
        if not findings.is_exact:
            self._narrow(page, findings, budget)
        return findings.candidates & page.rows

    def confirm(self, entry: Entry, budget: Budget) -> bool:
        """Whether a candidate fits. If not, this rules out all rows of its page that do not."""
        findings = self._findings_of(entry.page)
        lacking = entry.size
        row_bit = 1 << entry.row
        for name, rows in reversed(findings.by_node.items()):
            if rows & row_bit and name in self._rooms:
                lacking -= self._rooms[name].count(entry.queue)
                if lacking <= 0:
                    # Try this node first next time: it is likely to fit the next one too.
                    findings.by_node[name] = findings.by_node.pop(name)
                    return True
        findings.candidates &= ~row_bit
        self._narrow(entry.page, findings, budget)
        return False

    def fits_any(self, page: Page, rows: int, name: str, budget: Budget) -> bool:
        """Whether a task of one of these rows fits on a node."""
        findings = self._findings_of(page)
        if not findings.by_node.get(name, 0) & rows:
            return False
        return bool(self._compare(page, findings, name, budget) & rows)

    def _findings_of(self, page: Page) -> _Findings:
        """Return what is known about a page, after allowing for new rows and for nodes that gained room."""
        findings = self._findings.get(page)
        if findings is None:
            findings = _Findings()
            self._findings[page] = findings
            page.added[self] = 0
        added = page.added[self]
        if added:  # A new row may fit on any node.
            findings.by_node = {name: findings.by_node.get(name, 0) | added for name in self._rooms}
            findings.candidates |= added
            page.added[self] = 0
            findings.compared = {}
            findings.is_exact = False
        if findings.gains != self._gains:
            # Any row may fit on a node that has gained room since the last call. Those nodes are at the end.
            for name in takewhile(lambda name: self._gained[name] > findings.gains, reversed(self._gained)):
                findings.by_node[name] = page.rows
                findings.compared.pop(name, None)
            findings.gains = self._gains
            findings.candidates = page.rows
            findings.is_exact = False
        return findings

    def _compare(self, page: Page, findings: _Findings, name: str, budget: Budget) -> int:
        """Return the rows of which one task fits on a node, comparing again only if its room has changed."""
        rows = findings.by_node[name] & page.rows
        room = self._rooms.get(name)
        if room is not None and room == findings.compared.get(name):
            return rows
        if room is None:
            rows = 0
        else:
            rows = page.fitting(rows, room)
            if rows:
                rows = page.matching(rows, room)
        if room and rows:
            findings.by_node[name] = rows
            findings.compared[name] = room
        else:
            del findings.by_node[name]
        budget.spend(1)
        return rows

    def _narrow(self, page: Page, findings: _Findings, budget: Budget) -> None:
        """Count how many tasks of each row fit, and keep the rows that have room for a whole group."""
        by_node = {name: self._compare(page, findings, name, budget) for name in list(findings.by_node)}
        # Each row counts down from its group's size less one, once for every task that fits. So `decrement`
        # returns a row when its last task has room.
        lacking = Column(page.extra_ranks)
        incomplete = findings.candidates
        steps = 1
        count = 1
        while by_node:  # It has the rows of which at least `count` tasks fit on each node.
            for rows in by_node.values():
                completed = lacking.decrement(rows & incomplete)
                incomplete ^= completed
            count += 1
            next_by_node = {}
            for name, rows in by_node.items():
                remaining = rows & incomplete
                if remaining:
                    next_by_node[name] = page.fitting(remaining, self._rooms[name], count)
            by_node = next_by_node
            steps += len(by_node)
        findings.candidates ^= incomplete
        findings.is_exact = True
        budget.spend(steps)
