"""Watches: a stream of events that stays complete and ordered across member failures.

A follower reads `GET /v1/events` from one member. If that stream breaks, times out or ends, the follower
resumes on another member from its last complete revision:

| from         | when                                              | to                                   |
|--------------|---------------------------------------------------|--------------------------------------|
| connecting   | a member sends a complete revision or a bookmark  | connected                            |
| connecting   | a member is unreachable or unavailable            | connecting, to the next member       |
| connected    | the stream broke, ended, or was idle for 5 s      | connecting                           |
| any          | an error that every member would return           | that error is raised                 |
| any          | `aclose`, or the client was closed                | closed: the iteration ends           |

**Revisions are atomic.** Only the last event of a revision carries an id. The events are buffered until it
arrives, and discarded if the stream breaks first; the next member sends them again.

**No gaps or duplicates.** The position advances only over complete revisions, and each request asks for the
events after it. Bookmarks advance the position while there are no events.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Any, Generic, Protocol, TypeVar
from urllib.parse import urlencode

import msgspec

from raftos.client.core import Core
from raftos.client.following import Bookmark, Interruption, StreamItem
from raftos.client.http.connection import Broken
from raftos.client.http.endpoints import Endpoint
from raftos.client.http.pool import Attempts, error_from
from raftos.client.http.sse import Message, MessageParser
from raftos.client.http.streaming import Stream
from raftos.client.outages import Wait, current_wait
from raftos.errors import ErrorBody, InvalidInput, LimitReached, RaftosError, Unauthorized

SILENCE_S = 5.0
"""The idle timeout of a stream. A healthy member sends something at least every 2 s."""
LONGEST_PAUSE_S = 0.5


class Event(msgspec.Struct, frozen=True):
    """A cluster event, such as `kv.written`, with type-specific data in `fields`.

    `revision` and `time_ms` are those of the command that caused it. Several events may share a revision.
    """

    type: str
    revision: int
    time_ms: int
    fields: dict[str, Any]


class Revised(Protocol):
    """An item that has a revision."""

    @property
    def revision(self) -> int: ...


Value = TypeVar("Value", bound=Revised)


class Wanted(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of a watch: its filters, its starting revision, and how long to retry."""

    topics: Sequence[str] = ()
    prefix: str = ""
    subject: str | None = None
    since: int | None = None
    values: bool = False
    """Whether `kv.written` events include the value, and `chat.posted` events the message."""
    stale: bool = False
    give_up_s: float | None = None

    def path(self, position: int | None) -> str:
        """Return the request path, resuming after `position` if it is set. Raises InvalidInput."""
        parameters: dict[str, str] = {}
        if self.topics:
            parameters["topic"] = ",".join(self.topics)
        if self.prefix:
            parameters["prefix"] = self.prefix
        if self.subject is not None:
            parameters["subject"] = self.subject
        since = self.since if position is None else position
        if since is not None:
            parameters["since"] = str(since)
        if self.values:
            parameters["values"] = "true"
        if self.stale:
            parameters["consistency"] = "stale"
        try:
            return f"/v1/events?{urlencode(parameters)}"
        except UnicodeEncodeError as error:
            raise InvalidInput("a topic, prefix or subject is not valid Unicode") from error


class _End(msgspec.Struct, frozen=True):
    error: ErrorBody


class _Membership(msgspec.Struct, frozen=True):
    """The part of a bookmark that is meant for the connection pool."""

    endpoints: str = ""


_decode_membership = msgspec.json.Decoder(_Membership).decode
_decode_fields = msgspec.json.Decoder(dict[str, Any]).decode
_decode_bookmark = msgspec.json.Decoder(Bookmark).decode
_decode_end = msgspec.json.Decoder(_End).decode


class EventDecoder:
    """Decodes the bytes of one event stream into complete revisions and bookmarks."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._parser = MessageParser()
        self._unfinished: list[Event] = []
        self.end: RaftosError | None = None
        """The error with which the member ended the stream, if it has."""
        self.members = ""
        """The members' endpoints, separated by spaces, if the last piece reported them."""

    def feed(self, piece: bytes) -> list[Event | Bookmark]:
        """Return the events and bookmarks that `piece` completes. Raises Broken for malformed data."""
        items: list[Event | Bookmark] = []
        self.members = ""
        try:
            for message in self._parser.feed(piece):
                self._read(message, items)
        except (ValueError, KeyError, TypeError) as error:  # msgspec's errors are ValueErrors.
            raise Broken(f"{self._url} sent events that this client cannot decode: {error}") from error
        return items

    def _read(self, message: Message, items: list[Event | Bookmark]) -> None:
        """Decode one server-sent message, and append what it completes to `items`."""
        match message.event:
            case "bookmark":
                items.append(_decode_bookmark(message.data))
                self.members = _decode_membership(message.data).endpoints or self.members
            case "end":
                self.end = error_from(_decode_end(message.data).error)
            case _:
                self._unfinished.append(_event(message.data))
                if message.id is not None:
                    items += self._finish_revision(int(message.id))

    def _finish_revision(self, revision: int) -> list[Event]:
        """Remove and return the buffered events. Raises ValueError unless all have this revision."""
        events, self._unfinished = self._unfinished, []
        if any(event.revision != revision for event in events):
            raise ValueError(f"revisions do not match the event id {revision}")
        return events


def _event(data: bytes) -> Event:
    """Decode an event from JSON."""
    fields = _decode_fields(data)
    return Event(fields.pop("type"), fields.pop("revision"), fields.pop("time_ms"), fields)


class EventSource(Generic[Value]):
    """A source of the events selected by `wanted`, converted with `make`, with failover between members."""

    def __init__(self, core: Core, wanted: Wanted, make: Callable[[Event], Value]) -> None:
        self._core = core
        self._subscription = wanted
        self._make = make
        self._position: int | None = None
        """The last revision received in full, even if not yet delivered; a reconnect resumes after it."""
        self._endpoint: Endpoint | None = None
        self._stream: Stream | None = None
        self._decoder: EventDecoder
        self._bookmark: Bookmark | None = None
        self._received_at = 0.0
        self._search: Attempts | None = None
        """The failed attempts and the deadline of the current reconnect; None while connected."""
        self._failures = 0
        self._was_rejected = False
        """Whether the last member works, but cannot take this stream, so that any other is worth a try."""
        self._report_at = math.inf
        """When the current reconnect has taken so long that it is an outage."""

    @property
    def connected(self) -> bool:
        return self._stream is not None and self._search is None

    @property
    def member(self) -> str | None:
        return None if self._bookmark is None else self._bookmark.member

    @property
    def age_ms(self) -> int | None:
        if self._bookmark is None:
            return None
        return self._bookmark.age_ms + int((time.monotonic() - self._received_at) * 1000)

    def place(self, value: Value) -> int:
        """Return the stream position after an item: its revision."""
        return value.revision

    def begin(self, limit_s: float) -> None:
        """Set a deadline for connecting."""
        self._begin_search(limit_s)

    async def aclose(self) -> None:
        if self._stream is not None:
            await self._stream.close()
            self._disconnect()

    def __del__(self) -> None:
        # The caller stopped iterating without closing the stream, as with `break`. This may run on a thread
        # other than the event loop's.
        if self._stream is not None:
            self._stream.abort_threadsafe()

    async def step(self) -> Sequence[StreamItem[Value]]:
        """Connect, or read from the stream once. Returns the resulting items, possibly none."""
        try:
            if self._stream is None:
                await self._connect()
                return []
            return self._accept(await self._read(self._stream))
        except RaftosError as error:
            return await self._fail_over(error)

    async def _connect(self) -> None:
        """Open the event stream on one member, from the current position."""
        pool = self._core.open_pool()
        self._begin_search(self._subscription.give_up_s)
        path = self._subscription.path(self._position)
        self._endpoint = pool.rotate() if self._was_rejected else pool.pick_for_stream()
        timeout_s = min(self._core.attempt_timeout_s, self._remaining_s())
        self._stream = await pool.stream(self._endpoint, path, timeout_s)
        self._decoder = EventDecoder(self._endpoint.address.url)

    async def _read(self, stream: Stream) -> list[Event | Bookmark]:
        """Read one piece of the stream, and return the items that it completes. Raises RaftosError."""
        if isinstance(self._decoder.end, Unauthorized):
            raise self._core.open_pool().retryable_rejection(self._decoder.end)
        if self._decoder.end is not None:
            raise self._decoder.end
        piece = await stream.read(min(SILENCE_S, self._remaining_s()))
        if not piece:
            raise Broken("the member closed the stream unexpectedly")
        self._received_at = time.monotonic()
        items = self._decoder.feed(piece)
        if self._decoder.members and self._endpoint is not None:
            self._core.open_pool().learn_members(self._endpoint, self._decoder.members)
        return items

    def _accept(self, items: Sequence[Event | Bookmark]) -> list[StreamItem[Value]]:
        """Advance the position and return the new items, dropping events that were already received."""
        before = position = -1 if self._position is None else self._position
        updates: list[StreamItem[Value]] = []
        for item in items:
            if isinstance(item, Bookmark):
                # Never move the position back: with `stale`, the new member may lag behind the previous one.
                position = max(position, item.position)
                self._bookmark = item
                updates.append(msgspec.structs.replace(item, position=position))
            elif item.revision > before:
                position = item.revision
                updates.append(self._make(item))
        if items:
            self._position = position
            self._search = None
            self._failures = 0
        return updates

    async def _fail_over(self, error: RaftosError) -> list[StreamItem[Value]]:
        """Raise `error` if it is final; otherwise back off and prepare to try the next member."""
        interruption = Interruption(self.member, error)
        self._disconnect()
        if self._endpoint is None or not self._is_retryable(error):
            raise error
        pool = self._core.open_pool()
        search = self._begin_search(self._subscription.give_up_s)
        pool.record_outcome(self._endpoint, error)
        self._was_rejected = not error.retryable
        search.record_failure(error)
        if search.is_denied(pool):
            raise search.final_error("in time", pool)
        self._failures += 1
        if self._failures == 1:
            self._report_at = time.monotonic() + self._core.timeout_s
            return [interruption]
        await pool.back_off(self._failures, LONGEST_PAUSE_S)
        # Check after the backoff: an attempt with no time left would mask the real error.
        if not search.has_time_left():
            raise search.final_error("in time", pool)
        if time.monotonic() > self._report_at:
            self._report_at = math.inf
            (current_wait() or Wait()).report(error)
        return []

    def _is_retryable(self, error: RaftosError) -> bool:
        """Whether a retry on another member might succeed."""
        if isinstance(error, LimitReached):
            return self._failures + 1 < len(self._core.open_pool())
        # With `stale`, a lagging member rejects our position as a future revision.
        is_ahead = isinstance(error, InvalidInput) and self._subscription.stale and self._position is not None
        return error.retryable or is_ahead

    def _disconnect(self) -> None:
        if self._stream is not None:
            self._stream.abort()
        self._stream = self._bookmark = None

    def _begin_search(self, limit_s: float | None) -> Attempts:
        """Start a reconnect with a deadline, unless one is in progress, and return its attempts."""
        if self._search is None:
            deadline = float("inf") if limit_s is None else time.monotonic() + limit_s
            self._search = Attempts(deadline=deadline, may_write=False)
        return self._search

    def _remaining_s(self) -> float:
        """Return the time left for the current reconnect, or the idle timeout while connected."""
        return SILENCE_S if self._search is None else max(0.0, self._search.deadline - time.monotonic())
