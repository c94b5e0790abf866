"""The committed events in order: the reference against which watchers are checked.

Members apply the same entries at different times, and again after a crash. The first to apply an entry
records its events, and all later ones must produce the same. At the end, the ledger is checked against a
replay of the committed log (`replay.py`).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgspec

from raftos.api.http import sse
from raftos.client.events import Event
from raftos.client.http.sse import MessageParser
from raftos.state.events import EventBatch
from tests.simulation.history import Violation

_decode = msgspec.msgpack.Decoder(list[tuple[int, dict[str, Any]]]).decode


class WatchFilter(NamedTuple):
    """A watcher's filter: as sent to a member, and as an independent predicate for checking."""

    filter: sse.Filter
    wants: Callable[[Event], bool]


WATCH_FILTERS: tuple[WatchFilter, ...] = (
    WatchFilter(sse.Filter(), lambda _: True),
    WatchFilter(sse.Filter(sse.topics_of("kv")), lambda event: event.type in {"kv.written", "kv.deleted"}),
    WatchFilter(sse.Filter(sse.topics_of("chat")), lambda event: event.type.startswith("chat.")),
    WatchFilter(sse.Filter(subject="lounge"), lambda event: event.fields.get("room") == "lounge"),
    WatchFilter(sse.Filter(prefix="key"), lambda event: event.fields.get("key", "").startswith("key")),
    WatchFilter(
        sse.Filter(prefix="fenced/"), lambda event: event.fields.get("key", "").startswith("fenced/")
    ),
    WatchFilter(
        sse.Filter(sse.topics_of("kv.deleted"), subject="hold/a"),
        lambda event: event.type == "kv.deleted" and event.fields["key"] == "hold/a",
    ),
)


class Ledger:
    """The events of all revisions, as first produced by any member."""

    def __init__(self) -> None:
        self.entries: dict[int, EventBatch] = {}
        """The event batches, by last revision."""
        self.events: list[Event] = []
        self._revisions: list[int] = []

    def record(self, member: str, batches: Sequence[EventBatch]) -> None:
        """Record the events that a member has applied and saved, or check them against the earlier record."""
        for entry in batches:
            first = self.entries.setdefault(entry.last_revision, entry)
            if first is entry:
                self._add(member, entry)
            elif first != entry:
                raise Violation(f"{member} tells revision {entry.last_revision} as others did not")

    def _add(self, member: str, entry: EventBatch) -> None:
        for revision, fields in _decode(entry.body):
            if self._revisions and revision < self._revisions[-1]:
                raise Violation(f"{member} tells of revision {revision} after {self._revisions[-1]}")
            self.events.append(Event(fields.pop("type"), revision, entry.wall_ms, fields))
            self._revisions.append(revision)

    def place_after(self, revision: int) -> int:
        """The index in `events` of the first event after a revision."""
        return bisect_right(self._revisions, revision)

    def of(self, revision: int) -> list[Event]:
        """The events of one revision."""
        return self.events[self.place_after(revision - 1) : self.place_after(revision)]

    def next_matching(self, wish: WatchFilter, place: int) -> int:
        """The index of the first matching event from `place` on; the length of `events` if there is none."""
        while place < len(self.events) and not wish.wants(self.events[place]):
            place += 1
        return place

    def check_rendering(self) -> None:
        """Check that each filter renders exactly its events, with an id on the last of each revision."""
        batches = list(self.entries.values())
        for wish in WATCH_FILTERS:
            matching = [event for event in self.events if wish.wants(event)]
            last = {event.revision: at for at, event in enumerate(matching)}
            ids = [
                str(event.revision) if last[event.revision] == at else None
                for at, event in enumerate(matching)
            ]
            rendered = MessageParser().feed(sse.render(batches, wish.filter))
            if [(message.event, message.id) for message in rendered] != [
                (event.type, mark) for event, mark in zip(matching, ids, strict=True)
            ]:
                raise Violation(f"{wish.filter} is not rendered as what it wants")
