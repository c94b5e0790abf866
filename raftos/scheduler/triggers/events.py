"""Matches stored events against event triggers. All triggers share one read of the events."""

from __future__ import annotations

import sqlite3
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from pathlib import PurePosixPath
from typing import Any

import msgspec

from raftos.launcher.layout import JOBS_FOLDER
from raftos.member.handlers.trigger_sources import event_types
from raftos.member.policy.events import Audience, Event
from raftos.scheduler.triggers.watches import WATCHED_EVENTS, watched_paths
from raftos.state import events
from raftos.state.domains.access.policies import grants_of
from raftos.state.domains.table import EVENTS
from raftos.state.domains.triggers.records import TriggerRecord

PAGE_BYTES = 4 << 20
"""How much of the stored events one round reads."""
MAX_DATA_BYTES = 32 << 10
"""The limit on the events that one run receives. Beyond it, they are marked as incomplete."""

_decode = msgspec.msgpack.Decoder(list[tuple[int, dict[str, Any]]]).decode


def _subjects(event: Event) -> list[str]:
    """The names that a trigger's prefix can match, such as a key or a path. A move has two."""
    subject_field = EVENTS[event["type"]]
    subjects = [str(event[subject_field])]
    if event["type"] == "files.moved":
        subjects.append(event["to"])
    return subjects


def _domains(record: TriggerRecord) -> set[str]:
    """The domains whose events a trigger watches: `files` for `files.moved`."""
    source = record.settings.source
    return {"files"} if source.watch else {topic.partition(".")[0] for topic in source.event.split(",")}


class EventWindow:
    """The events after the revision `start` and up to `end`, indexed by domain and subject."""

    def __init__(self, db: sqlite3.Connection, start: int, triggers: Sequence[TriggerRecord]) -> None:
        page = events.page(db, start, PAGE_BYTES)
        self._db = db
        self._start = start
        self._dropped = page.dropped
        self.end = page.entries[-1].last_revision if page.entries else max(start, page.dropped)
        # Decode only the entries that mention a watched domain.
        by_topics = {record.settings.source.event: record for record in triggers}
        markers = {f"{domain}.".encode() for record in by_topics.values() for domain in _domains(record)}
        bodies = [entry.body for entry in page.entries if any(marker in entry.body for marker in markers)]
        self._events = [stamped for body in bodies for stamped in _decode(body)]
        self._index = sorted(
            (f"{event['type'].partition('.')[0]}:{subject}", position)
            for position, (_, event) in enumerate(self._events)
            for subject in _subjects(event)
        )
        """Pairs of `DOMAIN:SUBJECT` and a position in `_events`, sorted for searches by prefix."""

    @property
    def is_empty(self) -> bool:
        return not self._events and self._dropped <= self._start

    def has_gap(self, record: TriggerRecord) -> bool:
        """Whether events expired before the trigger could be matched against them."""
        return self._dropped > max(self._start, record.cursor)

    def data_for(self, record: TriggerRecord) -> str | None:
        """The JSON for a run; None if the trigger does not fire."""
        included = []
        size_bytes = 0
        for event in self._matches(record):
            size_bytes += len(msgspec.json.encode(event)) + 1
            if size_bytes > MAX_DATA_BYTES:
                break
            included.append(event)
        if not (size_bytes or self.has_gap(record)):
            return None
        is_complete = size_bytes <= MAX_DATA_BYTES and not self.has_gap(record)
        return msgspec.json.encode({"events": included, "complete": is_complete}).decode()

    def _matches(self, record: TriggerRecord) -> Iterator[Event]:
        """Yield the events after the trigger's cursor that it watches and its owner may read."""
        source = record.settings.source
        positions = {
            each for domain in _domains(record) for each in self._positions(f"{domain}:{source.prefix}")
        }
        for event in self._readable(record, positions):
            if event["type"] in event_types(source.event) and _is_under(event, source.prefix):
                yield event

    def file_events(self, record: TriggerRecord) -> Iterator[Event]:
        """Yield the readable events at, below and above the paths of a trigger with `watch`."""
        if self.is_empty:
            return
        positions: set[int] = set()
        for path in watched_paths(record.settings.source):
            positions.update(self._positions(f"files:{path}"))
            for folder in PurePosixPath(path).parents:
                positions.update(self._positions(f"files:{folder}", is_exact=True))
        for event in self._readable(record, positions):
            if event["type"] in WATCHED_EVENTS and _is_under(event, ""):
                yield event

    def _readable(self, record: TriggerRecord, positions: set[int]) -> Iterator[Event]:
        """Yield those of these events that follow the trigger's cursor, as its owner may see them."""
        if not positions:
            return
        principal = record.origin.principal
        audience = Audience(grants_of(self._db, principal), principal, lambda read: read(self._db))
        for position in sorted(positions):
            revision, stored = self._events[position]
            event = audience(stored) if revision > record.cursor else None
            if event:
                yield {"revision": revision, **event}

    def _positions(self, prefix: str, *, is_exact: bool = False) -> Iterator[int]:
        """Find the events whose `DOMAIN:SUBJECT` starts with a prefix, or equals it."""
        for row in range(bisect_left(self._index, (prefix, 0)), len(self._index)):
            key, position = self._index[row]
            if not (key == prefix if is_exact else key.startswith(prefix)):
                return
            yield position


def _is_under(event: Event, prefix: str) -> bool:
    """Whether a subject of the event starts with the prefix."""
    # Job files match only a prefix that names them. Otherwise a script's outputs would fire it again.
    is_job_file = f"{event.get('path')}/".startswith(f"{JOBS_FOLDER}/")
    if is_job_file and not prefix.startswith(JOBS_FOLDER):
        return "to" in event and event["to"].startswith(prefix)
    return any(subject.startswith(prefix) for subject in _subjects(event))
