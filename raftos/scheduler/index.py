"""The index of the submissions that are ready to be placed.

Each is a row in a page of its principal. A page finds all rows that fit into a node's room in one step, and
the most urgent of any rows in another, however much their demands differ (`bitmaps.py`).

A submission leaves the index immediately. It enters at the next `refresh`, so that a burst of submissions
does not hold the event loop.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from itertools import chain
from weakref import WeakKeyDictionary

import msgspec

from raftos.scheduler.bitmaps import Column
from raftos.scheduler.fit import Room
from raftos.scheduler.queues import Queue
from raftos.scheduler.shares import add_needs
from raftos.state.domains.access import LIMITED_RESOURCES

PAGE_ROWS = 4_096
PAGE_NAMES = 32
"""A page is also full with this many names of resources and labels, because a step visits them all."""
MIN_RECLAIMED = 64
MAX_REFRESHED = 200


class Entry(msgspec.Struct, gc=False):
    """A submission in the index."""

    queue: Queue
    page: Page
    row: int
    size: int
    """How many of its tasks must start together."""
    shape: int
    tasks: int = 0
    """How many of its tasks were ready at the last refresh."""


class Page:
    """Up to `PAGE_ROWS` submissions of one principal. All sets of rows are bitmaps."""

    def __init__(self, principal: str) -> None:
        self.principal = principal
        self.entries: dict[int, Entry] = {}
        self.rows = 0
        self.added: WeakKeyDictionary[object, int] = WeakKeyDictionary()
        """For each search, the rows that it has not seen yet."""
        self.tasks = 0
        self.unpinned: dict[str, int] = {}
        """What its ready tasks need in total, except those that are pinned to a node."""
        self.order, self.since_ms, self.shape = Column(), Column(), Column()
        self.companions = Column()
        """The size of the group, less one."""
        self._level, self._limit_ms = Column(), Column()
        self._needs: defaultdict[str, Column] = defaultdict(Column)
        self._group_needs: defaultdict[str, Column] = defaultdict(Column)
        self._labels: defaultdict[str, Counter[str | None]] = defaultdict(Counter)
        """The rows that require each value of a label. None has those that require any."""
        self._timed = self._written = 0
        self._first = (0, 0)

    @property
    def has_space(self) -> bool:
        return len(self.entries) < PAGE_ROWS and len(self._needs) + len(self._labels) < PAGE_NAMES

    def add(self, queue: Queue, size: int) -> Entry:
        if self._written.bit_count() >= min(PAGE_ROWS, 2 * len(self.entries) + MIN_RECLAIMED):
            self._reclaim()
        row, demand = self._written + 1 & ~self._written, queue.demand
        entry = Entry(queue, self, row.bit_length() - 1, size, queue.shape)
        self.entries[entry.row], self._first = entry, (0, 0)
        self.rows |= row
        self._written |= row
        for search in self.added:
            self.added[search] |= row
        self.order.set(row, queue.order)
        self.since_ms.set(row, queue.since_ms)
        self.shape.set(row, entry.shape)
        self.companions.set(row, size - 1)
        self._level.set(row, demand.level)
        if queue.limit_ms < math.inf:
            self._timed |= row
            self._limit_ms.set(row, int(queue.limit_ms))
        for name, amount in demand.needs.items():
            self._needs[name].set(row, amount)
            if size > 1 and name in LIMITED_RESOURCES:
                self._group_needs[name].set(row, amount * size)
        for name, value in demand.where.items():
            self._labels[name][value] |= row
            self._labels[name][None] |= row
        return entry

    def remove(self, entry: Entry) -> None:
        self.count(entry, 0)
        del self.entries[entry.row]
        self.rows ^= 1 << entry.row

    def count(self, entry: Entry, tasks: int) -> None:
        """Record how many tasks of a submission are ready."""
        if "node" not in entry.queue.demand.where:
            add_needs(self.unpinned, entry.queue.demand, tasks - entry.tasks)
        self.tasks += tasks - entry.tasks
        entry.tasks = tasks

    def _reclaim(self) -> None:
        """Clear the rows of removed submissions, so that they can be used again."""
        rows = self._written = self.rows
        self._timed &= rows
        fixed = self.order, self.since_ms, self.shape, self.companions, self._level, self._limit_ms
        for column in chain(fixed, self._needs.values(), self._group_needs.values()):
            column.keep(rows)
        for name, values in self._labels.items():
            self._labels[name] = Counter({value: kept for value in values if (kept := values[value] & rows)})

    def first(self, rows: int) -> Entry | None:
        """The most urgent of these rows."""
        if not (rows := rows & self.rows):
            return None
        if rows != self._first[0]:
            self._first = rows, self.order.lowest(rows)
        return self.entries[self._first[1]]

    def matching(self, rows: int, room: Room) -> int:
        """The rows whose labels and feature level the node has."""
        for name, values in self._labels.items():
            met = values.get(room.labels[name], 0) if name in room.labels else 0
            rows ^= rows & (values[None] ^ met)
        return self._level.at_most(rows, room.level)

    def fitting(self, rows: int, room: Room, count: int = 1) -> int:
        """The rows of which the room has the resources and the time for `count` tasks."""
        rows = self._within(rows, room.free, count) if count <= room.slots else 0
        if room.limit_ms == math.inf:
            return rows
        in_time = self._limit_ms.at_most(rows & self._timed, int(room.limit_ms))
        return in_time if room.spare is None else in_time | self._within(rows, room.spare, count)

    def allowed(self, rows: int, limits: Mapping[str, int]) -> int:
        """The rows of which one task, or one group, needs at most these amounts of the named resources."""
        for name, amount in limits.items():
            for columns in (self._needs, self._group_needs):
                rows = columns[name].at_most(rows, max(0, amount)) if name in columns else rows
        return rows

    def _within(self, rows: int, amounts: Mapping[str, int], count: int) -> int:
        for name, column in self._needs.items():
            if not rows:
                break
            rows = column.at_most(rows, max(0, amounts.get(name, 0)) // count)
        return rows


class ReadyIndex:
    """True while a submission has tasks that may be placed."""

    def __init__(self) -> None:
        self.entries: dict[int, Entry] = {}
        self.shapes: Counter[int] = Counter()
        self.changed: dict[int, Queue] = {}
        self._pages: defaultdict[str, list[Page]] = defaultdict(list)

    def __bool__(self) -> bool:
        return bool(self.entries or self.changed)

    def __del__(self) -> None:
        # Entries are hidden from the garbage collector to keep its pauses short, so it misses these cycles.
        for page in self.pages():
            page.entries.clear()

    def pages(self) -> Iterator[Page]:
        return chain.from_iterable(self._pages.values())

    def remove(self, number: int) -> None:
        self.changed.pop(number, None)
        if (entry := self.entries.pop(number, None)) is None:
            return
        entry.page.remove(entry)
        if count := self.shapes.pop(entry.shape) - 1:
            self.shapes[entry.shape] = count
        if not entry.page.rows:
            self._pages[entry.queue.principal].remove(entry.page)
            if not self._pages[entry.queue.principal]:
                del self._pages[entry.queue.principal]

    def refresh(self) -> bool:
        """Take in some of the changed submissions; return whether the index is complete."""
        for _ in range(min(len(self.changed), MAX_REFRESHED)):
            number, queue = self.changed.popitem()
            tasks, size = queue.placeable(), len(queue.next_group()) if queue.demand.together else 1
            if number in self.entries and (self.entries[number].size != size or tasks < size):
                self.remove(number)
            if tasks >= size > 0:
                entry = self.entries.get(number) or self._add(queue, size)
                entry.page.count(entry, tasks)
        return not self.changed

    def _add(self, queue: Queue, size: int) -> Entry:
        pages = self._pages[queue.principal]
        if (page := next((each for each in reversed(pages) if each.has_space), None)) is None:
            pages.append(page := Page(queue.principal))
        entry = self.entries[queue.number] = page.add(queue, size)
        self.shapes[entry.shape] += 1
        return entry
