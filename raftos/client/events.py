"""Watching: events as they happen, complete and in order, whatever becomes of the member that tells them.

A follower reads the stream of one member (`GET /v1/events`). When that breaks off, falls silent or is ended,
it goes on at another one, from the last revision it has whole:

| from         | when                                              | to                                   |
|--------------|---------------------------------------------------|--------------------------------------|
| looking      | a member says the first complete thing            | connected                            |
| looking      | a member cannot be reached, or cannot serve now   | looking, at the next one             |
| connected    | the stream broke, ended, or was silent for 5 s    | looking                              |
| any          | an error that no other member would answer better | that error is raised                 |
| any          | `aclose`, or the client was closed                | closed: the iteration ends           |

**Never half a revision.** The events of one revision share an id that stands on the last of them. They are
handed out when it came, and are forgotten when the stream broke before: the next member says them again.

**Nothing twice, nothing left out.** The position only moves forward over whole revisions, and a member is
always asked for what follows it. Up to which revision the stream is complete is said by bookmarks too,
while nothing happens.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, Generic, Protocol, TypeVar
from urllib.parse import urlencode

import msgspec

from raftos.client.core import Core
from raftos.client.following import Bookmark, Interruption, News
from raftos.client.http.connection import Broken
from raftos.client.http.endpoints import Endpoint
from raftos.client.http.pool import Attempts, error_from
from raftos.client.http.sse import Message, MessageParser
from raftos.client.http.streaming import Stream
from raftos.errors import ErrorBody, InvalidInput, LimitReached, RaftosError

SILENCE_S = 5.0
"""A member says something every 2 s; one that does not for so long is given up."""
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
    """Something that belongs to a revision."""

    @property
    def revision(self) -> int: ...


Value = TypeVar("Value", bound=Revised)


class Wanted(msgspec.Struct, frozen=True, kw_only=True):
    """Which events, from where, and how long to look for a member that tells them."""

    topics: Sequence[str] = ()
    prefix: str = ""
    subject: str | None = None
    since: int | None = None
    values: bool = False
    """Whether the events of written keys say what is written."""
    stale: bool = False
    give_up_s: float | None = None

    def path(self, position: int | None) -> str:
        """What to ask a member for, from a position, if there is one already. Raises InvalidInput."""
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


_decode_fields = msgspec.json.Decoder(dict[str, Any]).decode
_decode_bookmark = msgspec.json.Decoder(Bookmark).decode
_decode_end = msgspec.json.Decoder(_End).decode


class EventDecoder:
    """What one member tells in one stream: bytes in, whole revisions and bookmarks out."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._parser = MessageParser()
        self._unfinished: list[Event] = []
        self.end: RaftosError | None = None
        """Why the member ended the stream, once it has."""

    def feed(self, piece: bytes) -> list[Event | Bookmark]:
        """What this piece completes. Raises Broken where it makes no sense."""
        told: list[Event | Bookmark] = []
        try:
            for message in self._parser.feed(piece):
                self._read(message, told)
        except (ValueError, KeyError, TypeError) as error:  # msgspec's errors are ValueErrors.
            raise Broken(f"{self._url} sent events that this client cannot decode: {error}") from error
        return told

    def _read(self, message: Message, told: list[Event | Bookmark]) -> None:
        match message.event:
            case "bookmark":
                told.append(_decode_bookmark(message.data))
            case "end":
                self.end = error_from(_decode_end(message.data).error)
            case _:
                self._unfinished.append(_event(message.data))
                if message.id is not None:
                    told += self._finished(int(message.id))

    def _finished(self, revision: int) -> list[Event]:
        events, self._unfinished = self._unfinished, []
        if any(event.revision != revision for event in events):
            raise ValueError(f"revisions do not match the event id {revision}")
        return events


def _event(data: bytes) -> Event:
    fields = _decode_fields(data)
    return Event(fields.pop("type"), fields.pop("revision"), fields.pop("time_ms"), fields)


class EventSource(Generic[Value]):
    """The events that are `wanted`, each as `make` makes it, from whichever member tells them."""

    def __init__(self, core: Core, wanted: Wanted, make: Callable[[Event], Value]) -> None:
        self._core = core
        self._wanted = wanted
        self._make = make
        self._position: int | None = None
        """Complete up to here, handed out or not: where another member goes on."""
        self._endpoint: Endpoint | None = None
        self._stream: Stream | None = None
        self._telling: EventDecoder
        self._bookmark: Bookmark | None = None
        self._heard_at = 0.0
        self._search: Attempts | None = None
        """The attempts to find a member that tells, until one does."""
        self._failures = 0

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
        return self._bookmark.age_ms + int((time.monotonic() - self._heard_at) * 1000)

    def place(self, value: Value) -> int:
        return value.revision

    def begin(self, limit_s: float) -> None:
        self._begin_search(limit_s)

    async def aclose(self) -> None:
        if self._stream is not None:
            await self._stream.close()
            self._leave()

    def __del__(self) -> None:
        # Forgotten in the middle, as by a `break`: possibly on another thread than the stream's.
        if self._stream is not None:
            self._stream.forget()

    async def step(self) -> Sequence[News[Value]]:
        """Connect, or read once; what came of it."""
        try:
            if self._stream is None:
                await self._connect()
                return []
            return self._accept(await self._read(self._stream))
        except RaftosError as error:
            return await self._go_on(error)

    async def _connect(self) -> None:
        pool = self._core.open_pool()
        self._begin_search(self._wanted.give_up_s)
        path = self._wanted.path(self._position)
        self._endpoint = pool.rotate()
        timeout_s = min(self._core.attempt_timeout_s, self._remaining_s())
        self._stream = await pool.stream(self._endpoint, path, timeout_s)
        self._telling = EventDecoder(self._endpoint.address.url)

    async def _read(self, stream: Stream) -> list[Event | Bookmark]:
        if self._telling.end is not None:
            raise self._telling.end
        piece = await stream.read(min(SILENCE_S, self._remaining_s()))
        if not piece:
            raise Broken("the member closed the stream unexpectedly")
        self._heard_at = time.monotonic()
        return self._telling.feed(piece)

    def _accept(self, told: Sequence[Event | Bookmark]) -> list[News[Value]]:
        """Move the position over what is new, and make of it what the reader wants."""
        before = position = -1 if self._position is None else self._position
        news: list[News[Value]] = []
        for item in told:
            if isinstance(item, Bookmark):
                # A stale member may be behind the one before it.
                position = max(position, item.position)
                self._bookmark = item
                news.append(msgspec.structs.replace(item, position=position))
            elif item.revision > before:
                position = item.revision
                news.append(self._make(item))
        if told:
            self._position, self._search, self._failures = position, None, 0
        return news

    async def _go_on(self, error: RaftosError) -> list[News[Value]]:
        """After a failure: raise it if it is final, else be ready to try the next member."""
        interruption = Interruption(self.member, error)
        self._leave()
        if self._endpoint is None or not self._may_pass(error):
            raise error
        pool, search = self._core.open_pool(), self._begin_search(self._wanted.give_up_s)
        pool.learn(self._endpoint, error)
        search.failed(error)
        self._failures += 1
        if self._failures == 1:
            return [interruption]
        await pool.pause(self._failures, LONGEST_PAUSE_S)
        # After the pause: an attempt of no length would be the trouble that is told.
        if not search.worth_an_attempt():
            raise search.verdict("in time")
        return []

    def _may_pass(self, error: RaftosError) -> bool:
        """Whether another attempt, at another member, may go better."""
        if isinstance(error, LimitReached):
            return self._failures + 1 < len(self._core.open_pool())
        # To a stale member that is behind, our position is in the future.
        is_ahead = isinstance(error, InvalidInput) and self._wanted.stale and self._position is not None
        return error.retryable or is_ahead

    def _leave(self) -> None:
        if self._stream is not None:
            self._stream.abort()
        self._stream = self._bookmark = None

    def _begin_search(self, limit_s: float | None) -> Attempts:
        if self._search is None:
            deadline = float("inf") if limit_s is None else time.monotonic() + limit_s
            self._search = Attempts(deadline=deadline, may_write=False)
        return self._search

    def _remaining_s(self) -> float:
        return SILENCE_S if self._search is None else max(0.0, self._search.deadline - time.monotonic())
