"""The bounded history of events that watches are served from.

An event says what changed, but does not hold the new content. Live watchers that want the content get it from
memory; later ones get it if it is still current (`with_contents`). All events of a command carry its
revision. The events of one log entry are stored as one row, a msgpack array of `[revision, event]`, because a
row per command would cost most of the throughput. The row's key is its last revision, so a watch can resume
without a secondary index.

Events are dropped once they are older than the last 100 000 revisions or than 24 hours of cluster time. This
happens during apply, at fixed log indexes, so all members hold the same rows. The tally `events.dropped` has
the last dropped revision, so that a watcher cannot miss events without noticing.

A restore skips revisions, and records that as `cluster.resumed`. A watcher that resumes from a skipped one
has seen a history that was discarded, so the events count as dropped for it.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, MutableMapping, Sequence
from itertools import groupby, zip_longest
from operator import itemgetter
from typing import Any, NamedTuple

import msgspec

from raftos.state.clock import wall_of
from raftos.state.command import Event
from raftos.state.row_buffer import RowBuffer
from raftos.state.tally import EVENTS_DROPPED, EVENTS_RESUMED

SCHEMA = """
CREATE TABLE IF NOT EXISTS events (
    last_revision INTEGER PRIMARY KEY,
    time_ms INTEGER NOT NULL,
    body BLOB NOT NULL
) STRICT;
"""

KEEP_REVISIONS = 100_000
KEEP_MS = 24 * 3_600_000
SWEEP_INDEXES = 64
"""Expired events are deleted whenever the applied log index is a multiple of this number."""
SWEEP_ROWS = 1_000

_INSERT = "INSERT INTO events (last_revision, time_ms, body) VALUES (?, ?, ?)"
_OLD = """
    SELECT max(last_revision) FROM (
        SELECT last_revision, time_ms FROM events ORDER BY last_revision LIMIT ?
    ) WHERE last_revision <= ? OR time_ms < ?
"""
_DELETE = "DELETE FROM events WHERE last_revision <= ?"
_AFTER = (
    # The interpolated SQL contains no user input.
    f"SELECT last_revision, time_ms, body, {wall_of('time_ms')} FROM events "  # noqa: S608
    "WHERE last_revision > ? ORDER BY last_revision"
)
_DROPPED = "SELECT value FROM tallies WHERE name = ?"


Stamped = tuple[int, Event]
"""An event with the revision of its command."""

_encode = msgspec.msgpack.Encoder().encode
_decode_plain = msgspec.msgpack.Decoder(list[tuple[int, dict[str, Any]]]).decode
_decode = msgspec.msgpack.Decoder(list[tuple[int, msgspec.Raw]]).decode
EMPTY = _encode([])


class EventBatch(NamedTuple):
    """The events of one log entry: whole revisions, in order."""

    last_revision: int
    time_ms: int
    """The cluster time of the log entry, in milliseconds."""
    body: bytes
    """A msgpack array of `[revision, event]`."""
    wall_ms: int
    """The leader's wall-clock time for the log entry that emitted these events, in milliseconds."""
    contents: Sequence[bytes | None] = ()
    """The content of each event, if requested: None if the event has none, or it has been replaced."""


class Page(NamedTuple):
    """A page of stored events. `more` says whether others follow; revisions up to `dropped` have expired."""

    entries: list[EventBatch]
    more: bool
    dropped: int


def encode_events(events: Sequence[Stamped]) -> bytes:
    return _encode(events) if events else EMPTY


def append(rows: RowBuffer, batch: EventBatch) -> None:
    """Store the events of one log entry; the batch must not be empty."""
    rows.dirty[_INSERT][batch.last_revision] = batch[:3]


def sweep(
    db: sqlite3.Connection, rows: RowBuffer, time_ms: int, revision: int, counts: MutableMapping[str, int]
) -> None:
    """Delete at most `SWEEP_ROWS` rows of expired events."""
    old_revision = revision - KEEP_REVISIONS
    kept_ms = time_ms - KEEP_MS
    if old_revision < counts[EVENTS_RESUMED]:  # Skipped revisions do not age the events before them.
        old_revision = 0
    oldest = next(iter(rows.dirty[_INSERT].values()), None)
    if oldest and (oldest[0] <= old_revision or oldest[1] < kept_ms):
        rows.flush(db)
    (last,) = db.execute(_OLD, (SWEEP_ROWS, old_revision, kept_ms)).fetchone()
    if last is not None:
        db.execute(_DELETE, (last,))
        counts[EVENTS_DROPPED] = last


def page(db: sqlite3.Connection, after_revision: int, max_bytes: int) -> Page:
    """Return the event batches after a revision, until they reach `max_bytes`, but at least one if any
    exists.

    If the revision lies inside a batch, only the later events of that batch are returned.
    """
    entries: list[EventBatch] = []
    size_bytes = 0
    more = False
    for row in db.execute(_AFTER, (after_revision,)):
        if size_bytes >= max_bytes:
            more = True
            break
        batch = EventBatch(*row)
        entries.append(batch if entries else _following(batch, after_revision))
        size_bytes += len(batch.body)
    # Read the newest deleted revision only after reading the events, so that the caller notices if events
    # expired during the read.
    (dropped,) = db.execute(_DROPPED, (EVENTS_DROPPED,)).fetchone()
    return Page(entries, more, max(dropped, _skipped_until(entries[0], after_revision) if entries else 0))


def of_type(db: sqlite3.Connection, kind: str, after_revision: int) -> list[dict[str, Any]]:
    """Return the events of one type in the batches after a revision."""
    query = "SELECT body FROM events WHERE last_revision > ? AND instr(body, ?)"
    rows = db.execute(query, (after_revision, kind.encode()))
    return [event for (body,) in rows for _, event in _decode_plain(body) if event["type"] == kind]


def last_revision(db: sqlite3.Connection) -> int:
    """Return the revision of the newest event, even if that has expired."""
    return db.execute("SELECT max(last_revision) FROM events").fetchone()[0] or dropped_revision(db)


def _skipped_until(following: EventBatch, revision: int) -> int:
    """Return the revision at which a restore resumed, if it skipped `revision`; otherwise 0."""
    if b"cluster.resumed" in following.body:
        resumed, event = _decode_plain(following.body)[0]
        if event["type"] == "cluster.resumed" and event["after"] < revision:
            return resumed
    return 0


def with_contents(found: Page, read: Callable[[int, dict[str, Any]], bytes | None], max_bytes: int) -> Page:
    """Add the contents that `read(revision, event)` finds; cut the page once they reach `max_bytes`."""
    entries: list[EventBatch] = []
    size_bytes = 0
    for entry in found.entries:
        if size_bytes >= max_bytes:
            return Page(entries, more=True, dropped=found.dropped)
        stamped = _decode_plain(entry.body)
        contents: list[bytes | None] = []
        for revision, group in groupby(stamped, itemgetter(0)):
            for _, event in group:
                content = read(revision, event)
                contents.append(content)
                size_bytes += len(content or b"")
            # Edits can make the messages of one entry far larger than the entry was.
            if size_bytes >= max_bytes and len(contents) < len(stamped):
                body = _encode(stamped[: len(contents)])
                entries.append(entry._replace(last_revision=revision, body=body, contents=contents))
                return Page(entries, more=True, dropped=found.dropped)
        entries.append(entry._replace(contents=contents))
    return found._replace(entries=entries)


def complete_contents(entry: EventBatch, read: Callable[[int, dict[str, Any]], bytes | None]) -> EventBatch:
    """Add the contents that `read(revision, event)` finds for the events that have none."""
    contents = [
        read(*stamped) if content is None else content
        for stamped, content in zip_longest(_decode_plain(entry.body), entry.contents)
    ]
    return entry._replace(contents=contents)


def _following(entry: EventBatch, revision: int) -> EventBatch:
    """Return the part of an event batch that comes after `revision`."""
    stamped = _decode(entry.body)
    following = [(at_revision, event) for at_revision, event in stamped if at_revision > revision]
    return entry if len(following) == len(stamped) else entry._replace(body=_encode(following))


def check(db: sqlite3.Connection, revision: int) -> Iterator[str]:
    """Yield a message for each stored batch of events whose revisions are out of order."""
    (before,) = db.execute(_DROPPED, (EVENTS_DROPPED,)).fetchone()
    for last_revision, _, body, _ in db.execute(_AFTER, (0,)):
        revisions = [stamped[0] for stamped in msgspec.msgpack.decode(body)]
        if (
            revisions != sorted(revisions)
            or not before < revisions[0] <= revisions[-1] <= last_revision <= revision
        ):
            yield f"the events up to revision {last_revision} are out of order"
        before = last_revision


def time_after(db: sqlite3.Connection, revision: int) -> int | None:
    """Return the cluster time of the first stored batch of events that ends after `revision`, or None."""
    query = "SELECT time_ms FROM events WHERE last_revision > ? ORDER BY last_revision LIMIT 1"
    row = db.execute(query, (revision,)).fetchone()
    return row[0] if row else None


def dropped_revision(db: sqlite3.Connection) -> int:
    """Return the revision up to which events have expired."""
    return int(db.execute("SELECT value FROM tallies WHERE name = ?", (EVENTS_DROPPED,)).fetchone()[0])
