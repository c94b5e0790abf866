"""Events as server-sent events (WHATWG HTML, 9.2), in the blocks that many watchers share.

    event: kv.written                       an event; `id:` stands only on the last one of a revision, so
    id: 42                                  that whoever resumes after an id never splits a revision
    data: {"revision":42,"time_ms":1763700000000,"type":"kv.written","key":"a","version":1}

Whoever asks for values is told those of written keys too, as `value` (or `value_base64`), null if the key has
changed again: then a later event has the new one.

    event: bookmark                         nothing that this watcher wants has happened up to the revision
    id: 57
    data: {"revision":57,"member":"n2","age_ms":12}

    event: end                              why the stream ends; the last thing in it
    data: {"error":{"code":"not_ready","message":"...","retryable":true,"leader":null}}

A block is rendered, compressed and framed once for all watchers that want the same. Compression has to
allow for a watcher that joins in the middle: each block is deflated on its own and ends in a full flush
(RFC 1951, 3.2.4), so any watcher's header followed by any blocks is one valid gzip stream. It has no
trailer, as it has no end.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from raftos.api.http.codec import readable
from raftos.api.http.compat_locks import KEY_EVENTS, LOCK_EVENTS, TAKEN, as_key_event
from raftos.api.http.responses import encode_json, error_body
from raftos.errors import InvalidInput, RaftosError
from raftos.state.domains.kv import LOCKED
from raftos.state.domains.table import CONTENTS, EVENTS
from raftos.state.events import EventBatch

CONTENT_TYPE = "text/event-stream"
LEAST_DEFLATED_BYTES = 1024
"""Below this a block is stored as it is: compressing it would take longer than sending it."""
GZIP_HEADER = b"\x1f\x8b\x08\0\0\0\0\0\0\xff"

_DOMAINS = frozenset(tag.partition(".")[0] for tag in EVENTS)
_WITH_VALUE = CONTENTS - {TAKEN}
"""The holder of a lock is sent only as the value of its key."""
_decode = msgspec.msgpack.Decoder(list[tuple[int, dict[str, Any]]]).decode


class Filter(msgspec.Struct, frozen=True):
    """What a watcher wants. `topics` are types of events; None stands for all, as an empty prefix does.

    With `values`, events come with what they are about.
    """

    topics: frozenset[str] | None = None
    prefix: str = ""
    subject: str | None = None
    values: bool = False
    audience: Callable[[dict[str, Any]], dict[str, Any] | None] | None = None
    """Returns the part of an event that the watcher's grants allow. It must be hashable."""

    @property
    def names_lock_keys(self) -> bool:
        return (self.subject or self.prefix).startswith(LOCKED)

    def accepts(self, event: dict[str, Any]) -> bool:
        return self.select(event) is not None

    def select(self, event: dict[str, Any]) -> dict[str, Any] | None:
        """The event as this watcher receives it, or None. As in listings, shorter prefixes omit locks."""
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
        kind = event["type"]
        if self.topics is not None and kind not in self.topics:
            return False
        if not self.prefix and self.subject is None:
            return True
        subject = str(event[EVENTS[kind]])
        return subject.startswith(self.prefix) and self.subject in {None, subject}


def topics_of(text: str) -> frozenset[str]:
    """`"kv,chat.posted"` -> the types of events it stands for. Raises InvalidInput."""
    found: set[str] = set()
    for topic in text.split(","):
        kinds = {tag for tag in EVENTS if topic in {tag, tag.partition(".")[0]}}
        if not kinds:
            known = ", ".join(sorted(_DOMAINS))
            raise InvalidInput(
                f"unknown event topic {topic!r}; topics are {known}, or one type such as kv.written"
            )
        found |= kinds
    return frozenset(found)


def subjects_of(told: Sequence[EventBatch]) -> frozenset[str]:
    """All that these events are about: whoever watches another subject has nothing to hear."""
    subjects = set()
    for entry in told:
        for _, event in _decode(entry.body):
            subjects.add(str(event[EVENTS[event["type"]]]))
            if event["type"] in LOCK_EVENTS:
                subjects.add(LOCKED + event["name"])
            elif event["type"] == "files.moved":  # A restricted watcher may see only the new path.
                subjects.add(event["to"])
    return frozenset(subjects)


def render(told: Sequence[EventBatch], wanted: Filter) -> bytes:
    """The events of whole log entries that a filter accepts."""
    return b"".join(_entry(entry, wanted) for entry in told)


def _entry(entry: EventBatch, wanted: Filter) -> bytes:
    # Backwards, because the last accepted event of a revision carries its id.
    parts: list[bytes] = []
    marked = None
    stamped = _decode(entry.body)
    for place in range(len(stamped) - 1, -1, -1):
        revision, stored = stamped[place]
        if (event := wanted.select(stored)) is not None:
            if wanted.values and event["type"] in _WITH_VALUE:
                event = readable({**event, "value": entry.contents[place]})
            mark = b"" if revision == marked else b"id: %d\n" % revision
            fields = encode_json(event)[1:]
            head = b'event: %b\n%bdata: {"revision":%d,"time_ms":%d,' % (
                event["type"].encode(), mark, revision, entry.wall_ms,
            )  # fmt: skip
            parts += (fields + b"\n\n", head)
            marked = revision
    parts.reverse()
    return b"".join(parts)


def bookmark(revision: int, member: str, age_ms: int) -> bytes:
    """Everything up to `revision` was said; the member knew itself up to date `age_ms` ago."""
    data = encode_json({"revision": revision, "member": member, "age_ms": age_ms})
    return b"event: bookmark\nid: %d\ndata: %b\n\n" % (revision, data)


def ending(error: RaftosError, leader: str | None) -> bytes:
    return b"event: end\ndata: %b\n\n" % encode_json({"error": error_body(error, leader)})


def deflated(data: bytes) -> bytes:
    """One block of a gzip stream that has no end."""
    if len(data) < LEAST_DEFLATED_BYTES:
        size = len(data).to_bytes(2, "little")
        return b"".join((b"\0", size, (len(data) ^ 0xFFFF).to_bytes(2, "little"), data))
    compressor = zlib.compressobj(1, zlib.DEFLATED, -zlib.MAX_WBITS)
    return compressor.compress(data) + compressor.flush(zlib.Z_FULL_FLUSH)
