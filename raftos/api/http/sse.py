"""Renders events as server-sent events (WHATWG HTML, 9.2), in blocks that many watchers share.

    event: kv.written                       an event; only the last one of a revision has an `id:`, so
    id: 42                                  resuming after an id never splits a revision
    data: {"revision":42,"time_ms":1763700000000,"type":"kv.written","key":"a","version":1}

A watcher that asks for values also receives a written key's `value` (or `value_base64`). It is null if the
key has changed again, in which case a later event carries the new value. A post has its `message`, as the
history would show it at that moment, or null if it is gone.

    event: bookmark                         all matching events up to this revision have been sent
    id: 57
    data: {"revision":57,"member":"n2","age_ms":12}

    event: end                              the final message: why the stream ends
    data: {"error":{"code":"not_ready","message":"...","retryable":true,"leader":null}}

A block is rendered, compressed and framed once for all watchers with the same filter. Because a watcher can
join at any point, each block is deflated independently and ends in a full flush (RFC 1951, 3.2.4): a gzip
header followed by any blocks is a valid gzip stream. The stream is endless, so it has no trailer.
"""

from __future__ import annotations

import zlib
from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from raftos.api.http.codec import readable
from raftos.api.http.compat_locks import KEY_EVENTS, LOCK_EVENTS, TAKEN, as_key_event
from raftos.api.http.responses import encode_json, error_body
from raftos.errors import InvalidInput, RaftosError
from raftos.state.command import tag_of
from raftos.state.domains.chat import MessagePosted
from raftos.state.domains.kv import LOCKED
from raftos.state.domains.table import CONTENTS, EVENTS
from raftos.state.events import EventBatch

CONTENT_TYPE = "text/event-stream"
MIN_DEFLATE_BYTES = 1024
"""Smaller blocks are sent uncompressed, because compressing them would take longer than sending them."""
GZIP_HEADER = b"\x1f\x8b\x08\0\0\0\0\0\0\xff"

_DOMAINS = frozenset(tag.partition(".")[0] for tag in EVENTS)
POSTED = tag_of(MessagePosted)
_WITH_VALUE = CONTENTS - {TAKEN, POSTED}
"""Event types that can include a value. A lock's owner is sent only in the event for the lock's key."""
_decode = msgspec.msgpack.Decoder(list[tuple[int, dict[str, Any]]]).decode


class Filter(msgspec.Struct, frozen=True, cache_hash=True):
    """Selects the events that a watcher receives.

    `topics` holds event types; None matches all. `prefix` and `subject` match the key, path or name that an
    event is about; an empty `prefix` matches all. With `values`, events include the written value.
    """

    topics: frozenset[str] | None = None
    prefix: str = ""
    subject: str | None = None
    values: bool = False
    audience: Callable[[dict[str, Any]], dict[str, Any] | None] | None = None
    """A hashable function that returns the part of an event that the watcher may read, or None."""
    messages: bool = False
    """Whether posts include their message."""

    @property
    def names_lock_keys(self) -> bool:
        return (self.subject or self.prefix).startswith(LOCKED)

    def accepts(self, event: dict[str, Any]) -> bool:
        return self.select(event) is not None

    def needs_content(self, event: dict[str, Any]) -> bool:
        """Whether the watcher receives this event together with its value or message."""
        is_wanted = self.messages if event["type"] == POSTED else self.values
        return is_wanted and self.accepts(event)

    def select(self, event: dict[str, Any]) -> dict[str, Any] | None:
        """Return the event as this filter's watcher receives it, or None if it is filtered out.

        As in key listings, a watch on a prefix shorter than the reserved lock prefix omits the keys of locks.
        """
        if self.audience is not None:
            if (visible := self.audience(event)) is None:
                return None
            event = visible
        if self._matches(event):
            if event["type"] in KEY_EVENTS and event["key"].startswith(LOCKED):
                sees_all_locks = not self.prefix and (self.topics is None or self.topics >= LOCK_EVENTS)
                return event if sees_all_locks or self.names_lock_keys else None
            return event
        if event["type"] in LOCK_EVENTS and self.names_lock_keys:
            derived = as_key_event(event)
            return derived if self._matches(derived) else None
        return None

    def _matches(self, event: dict[str, Any]) -> bool:
        """Whether an event's type and subject pass the filter."""
        kind = event["type"]
        if self.topics is not None and kind not in self.topics:
            return False
        if not self.prefix and self.subject is None:
            return True
        subject = str(event[EVENTS[kind]])
        return subject.startswith(self.prefix) and self.subject in {None, subject}


def topics_of(text: str) -> frozenset[str]:
    """Expand a topic list such as `"kv,chat.posted"` into event types. Raises InvalidInput."""
    event_types: set[str] = set()
    for topic in text.split(","):
        kinds = {tag for tag in EVENTS if topic in {tag, tag.partition(".")[0]}}
        if not kinds:
            known = ", ".join(sorted(_DOMAINS))
            raise InvalidInput(
                f"unknown event topic {topic!r}; topics are {known}, or one type such as kv.written"
            )
        event_types |= kinds
    return frozenset(event_types)


def events_of(batches: Sequence[EventBatch]) -> list[dict[str, Any]]:
    return [event for entry in batches for _, event in _decode(entry.body)]


class Subjects:
    """The keys, paths and names that some events are about, to skip unaffected watchers."""

    def __init__(self, events: Sequence[dict[str, Any]]) -> None:
        subjects = set()
        for event in events:
            subjects.add(str(event[EVENTS[event["type"]]]))
            if event["type"] in LOCK_EVENTS:
                subjects.add(LOCKED + event["name"])
            elif event["type"] == "files.moved":  # A watcher's permissions may cover only the new path.
                subjects.add(event["to"])
        self._sorted = sorted(subjects)

    def may_match(self, event_filter: Filter) -> bool:
        """Whether one of the events can pass a filter's prefix or subject."""
        start = event_filter.subject or event_filter.prefix
        at = bisect_left(self._sorted, start)
        return at < len(self._sorted) and self._sorted[at].startswith(start)


def render(batches: Sequence[EventBatch], event_filter: Filter) -> bytes:
    """Render the events in these log entries that the filter accepts."""
    return b"".join(_render_entry(entry, event_filter) for entry in batches)


def _render_entry(entry: EventBatch, event_filter: Filter) -> bytes:
    """Render the events of one log entry that the filter accepts."""
    # Iterate backwards, because only the last matching event of each revision gets an SSE `id:` line.
    parts: list[bytes] = []
    marked = None
    stamped = _decode(entry.body)
    for index in range(len(stamped) - 1, -1, -1):
        revision, stored = stamped[index]
        if (event := event_filter.select(stored)) is not None:
            if event_filter.values and event["type"] in _WITH_VALUE:
                event = readable({**event, "value": entry.contents[index]})
            elif event_filter.messages and event["type"] == POSTED:
                event = {**event, "message": msgspec.Raw(entry.contents[index] or b"null")}
            mark = b"" if revision == marked else b"id: %d\n" % revision
            fields = encode_json(event)[1:]
            head = b'event: %b\n%bdata: {"revision":%d,"time_ms":%d,' % (
                event["type"].encode(), mark, revision, entry.wall_ms,
            )  # fmt: skip
            parts += (fields + b"\n\n", head)
            marked = revision
    parts.reverse()
    return b"".join(parts)


def bookmark(revision: int, member: str, age_ms: int, endpoints: str = "") -> bytes:
    """Render a progress event: all events up to `revision` were sent.

    `age_ms` is the time since the member was last known to be up to date. `endpoints` are those of all
    members, separated by spaces.
    """
    fields = {"revision": revision, "member": member, "age_ms": age_ms}
    if endpoints:
        fields["endpoints"] = endpoints
    data = encode_json(fields)
    return b"event: bookmark\nid: %d\ndata: %b\n\n" % (revision, data)


def ending(error: RaftosError, leader: str | None) -> bytes:
    """Render the final event, which says why the stream ends."""
    return b"event: end\ndata: %b\n\n" % encode_json({"error": error_body(error, leader)})


def deflate(data: bytes) -> bytes:
    """Compress `data` as one self-contained block of an endless gzip stream."""
    if len(data) < MIN_DEFLATE_BYTES:
        size = len(data).to_bytes(2, "little")
        return b"".join((b"\0", size, (len(data) ^ 0xFFFF).to_bytes(2, "little"), data))
    compressor = zlib.compressobj(1, zlib.DEFLATED, -zlib.MAX_WBITS)
    return compressor.compress(data) + compressor.flush(zlib.Z_FULL_FLUSH)
