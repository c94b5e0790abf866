"""Matches stored events against event triggers. All triggers share one read of the events."""

from __future__ import annotations

import sqlite3
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from raftos.launcher.layout import JOBS_FOLDER
from raftos.member.handlers.trigger_sources import event_types
from raftos.member.policy.events import Audience, Event
from raftos.state import events
from raftos.state.domains.access.policies import grants_of
from raftos.state.domains.table import EVENTS
from raftos.state.domains.triggers.records import TriggerRecord

PAGE_BYTES = 4 << 20
MAX_DATA_BYTES = 32 << 10

_decode = msgspec.msgpack.Decoder(list[tuple[int, dict[str, Any]]]).decode


def _subjects(event: Event) -> list[str]:
    return [str(event[EVENTS[event["type"]]]), *([event["to"]] if event["type"] == "files.moved" else [])]


def _domains(record: TriggerRecord) -> set[str]:
    return {topic.partition(".")[0] for topic in record.settings.source.event.split(",")}


class EventWindow:
    """The events after the revision `start` and up to `end`, indexed by domain and subject."""

    def __init__(self, db: sqlite3.Connection, start: int, triggers: Sequence[TriggerRecord]) -> None:
        page = events.page(db, start, PAGE_BYTES)
        self._db = db
        self._start = start
        self._dropped = page.dropped
        self.end = page.entries[-1].last_revision if page.entries else max(start, page.dropped)
        kinds = {record.settings.source.event: record for record in triggers}.values()
        markers = {f"{domain}.".encode() for record in kinds for domain in _domains(record)}
        bodies = [entry.body for entry in page.entries if any(each in entry.body for each in markers)]
        self._events = [stamped for body in bodies for stamped in _decode(body)]
        self._index = sorted(
            (f"{event['type'].partition('.')[0]}:{subject}", place)
            for place, (_, event) in enumerate(self._events)
            for subject in _subjects(event)
        )

    @property
    def is_empty(self) -> bool:
        return not self._events and self._dropped <= self._start

    def has_gap(self, record: TriggerRecord) -> bool:
        return self._dropped > max(self._start, record.cursor)

    def data_for(self, record: TriggerRecord) -> str | None:
        """The JSON for a run; None if the trigger does not fire."""
        found = []
        size_bytes = 0
        for event in self._matches(record):
            size_bytes += len(msgspec.json.encode(event)) + 1
            if size_bytes > MAX_DATA_BYTES:
                break
            found.append(event)
        if not (size_bytes or self.has_gap(record)):
            return None
        is_complete = size_bytes <= MAX_DATA_BYTES and not self.has_gap(record)
        return msgspec.json.encode({"events": found, "complete": is_complete}).decode()

    def _matches(self, record: TriggerRecord) -> Iterator[Event]:
        source = record.settings.source
        principal = record.origin.principal
        places = set()
        for key in (f"{domain}:{source.prefix}" for domain in _domains(record)):
            at = bisect_left(self._index, (key, 0))
            while at < len(self._index) and self._index[at][0].startswith(key):
                places.add(self._index[at][1])
                at += 1
        if not places:
            return
        audience = Audience(grants_of(self._db, principal), principal, lambda read: read(self._db))
        for revision, stored in (self._events[place] for place in sorted(places)):
            event = audience(stored) if revision > record.cursor else None
            if event and event["type"] in event_types(source.event) and _is_under(event, source.prefix):
                yield {"revision": revision, **event}


def _is_under(event: Event, prefix: str) -> bool:
    """Job files match only a prefix that names them. Otherwise a script's outputs would fire it again."""
    if f"{event.get('path')}/".startswith(f"{JOBS_FOLDER}/") and not prefix.startswith(JOBS_FOLDER):
        return "to" in event and event["to"].startswith(prefix)
    return any(subject.startswith(prefix) for subject in _subjects(event))
