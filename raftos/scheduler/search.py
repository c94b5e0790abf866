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
        """Call this only after progress that the next round will not have to repeat."""
        self.steps += steps
        if self.is_spent:
            raise OutOfBudget


class _Findings(msgspec.Struct):
    """What a search knows about one page."""

    gains: int = 0
    candidates: int = 0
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
        if name not in self._rooms or not self._rooms[name].covers(room):
            self._gains += 1
            self._gained.pop(name, None)
            self._gained[name] = self._gains
        self._rooms[name] = room

    def candidates(self, page: Page) -> int:
        """The rows that are not ruled out."""
        return self._findings_of(page).candidates & page.rows

    def exact(self, page: Page, budget: Budget) -> int:
        """The rows that fit, provided that no room has ever shrunk."""
        if not (found := self._findings_of(page)).is_exact:
            self._narrow(page, found, budget)
        return found.candidates & page.rows

    def confirm(self, entry: Entry, budget: Budget) -> bool:
        """Whether a candidate fits. If not, this rules out all rows of its page that do not."""
        found = self._findings_of(entry.page)
        lacking = entry.size
        row = 1 << entry.row
        for name, rows in reversed(found.by_node.items()):
            if rows & row and name in self._rooms:
                lacking -= self._rooms[name].count(entry.queue)
                if lacking <= 0:
                    found.by_node[name] = found.by_node.pop(name)  # It is likely to fit the next one too.
                    return True
        found.candidates &= ~row
        self._narrow(entry.page, found, budget)
        return False

    def fits_any(self, page: Page, rows: int, name: str, budget: Budget) -> bool:
        """Whether a task of one of these rows fits on a node."""
        found = self._findings_of(page)
        return bool(found.by_node.get(name, 0) & rows and self._compare(page, found, name, budget) & rows)

    def _findings_of(self, page: Page) -> _Findings:
        if (found := self._findings.get(page)) is None:
            found = self._findings[page] = _Findings()
            page.added[self] = 0
        if added := page.added[self]:
            found.by_node = {name: found.by_node.get(name, 0) | added for name in self._rooms}
            found.candidates |= added
            page.added[self] = 0
            found.compared = {}
            found.is_exact = False
        if found.gains != self._gains:
            for name in takewhile(lambda name: self._gained[name] > found.gains, reversed(self._gained)):
                found.by_node[name] = page.rows
                found.compared.pop(name, None)
            found.gains = self._gains
            found.candidates = page.rows
            found.is_exact = False
        return found

    def _compare(self, page: Page, found: _Findings, name: str, budget: Budget) -> int:
        rows = found.by_node[name] & page.rows
        room = self._rooms.get(name)
        if room is None or room != found.compared.get(name):
            if room and (rows := page.fitting(rows, room)) and (rows := page.matching(rows, room)):
                found.by_node[name] = rows
                found.compared[name] = room
            else:
                rows = 0
                del found.by_node[name]
            budget.spend(1)
        return rows

    def _narrow(self, page: Page, found: _Findings, budget: Budget) -> None:
        """Count how many tasks of each row fit, and keep the rows that have room for a whole group."""
        by_node = {name: self._compare(page, found, name, budget) for name in list(found.by_node)}
        lacking = Column(page.companions)
        short = found.candidates
        steps = 1
        count = 1
        while by_node:
            for rows in by_node.values():
                short ^= lacking.decrement(rows & short)
            count += 1
            groups = {name: rest for name, rows in by_node.items() if (rest := rows & short)}
            by_node = {name: page.fitting(rows, self._rooms[name], count) for name, rows in groups.items()}
            steps += len(groups)
        found.candidates = found.candidates ^ short
        found.is_exact = True
        budget.spend(steps)
