"""Chat rooms. Messages in each room are numbered from 1, without gaps.

Each post has a request id, so retries do not duplicate it. The user name defaults to `RAFTOS_USER`, then the
login name.

**Following** a room reads its history from the last delivered sequence; events only trigger the reads. That
sequence is enough to resume on any member without losing, reordering or repeating messages.

| a follower             | when                                  | does                                     |
|------------------------|---------------------------------------|------------------------------------------|
| begins                 | the events have reached the present   | reads on from `since`, or from the end   |
| hears of a new message | it has not handed it out              | reads on                                 |
| hears of an edit       | `changes` are wanted                  | reads that message again                 |
| was away for too long  | events are no longer kept (Compacted) | follows events from now on, and reads on |
"""

from __future__ import annotations

import asyncio
import getpass
import os
import time
from collections.abc import AsyncIterator, Sequence
from typing import TypeAlias

import msgspec

from raftos.client.blocking import Blocking, blocking, blocking_pages
from raftos.client.core import Core
from raftos.client.events import Event, EventSource, Wanted
from raftos.client.following import AsyncFollowing, Bookmark, Interruption, News, following
from raftos.errors import Compacted, InvalidInput, RaftosError
from raftos.state.command import MAX_ROWS, tag_of
from raftos.state.domains.chat import (
    MAX_FOUND,
    Archive,
    Create,
    Edit,
    FoundPage,
    History,
    Mark,
    Marked,
    Markers,
    Message,
    MessageEdited,
    MessagePosted,
    MessageRedacted,
    Messages,
    Post,
    Posted,
    Readers,
    Redact,
    RoomChanged,
    RoomInfo,
    RoomPage,
    Rooms,
    Search,
)
from raftos.state.limits import MAX_INTEGER

_decode_room = msgspec.msgpack.Decoder(RoomChanged).decode
_decode_rooms = msgspec.msgpack.Decoder(RoomPage).decode
_decode_posted = msgspec.msgpack.Decoder(Posted).decode
_decode_messages = msgspec.msgpack.Decoder(Messages).decode
_decode_found = msgspec.msgpack.Decoder(FoundPage).decode
_decode_marked = msgspec.msgpack.Decoder(Marked).decode
_decode_readers = msgspec.msgpack.Decoder(Readers).decode

_POSTED = tag_of(MessagePosted)
_CHANGED = (tag_of(MessageEdited), tag_of(MessageRedacted))

Heard: TypeAlias = News[Message]


class _RoomBookmark(Bookmark, frozen=True):
    """A bookmark whose `position` is a message's sequence number, not a revision."""

    cluster_revision: int

    @property
    def revision(self) -> int:
        return self.cluster_revision


class AsyncChat:
    """`client.chat`: rooms full of messages."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def create(
        self, room: str, *, keep_messages: int | None = None, keep_s: float | None = None
    ) -> RoomChanged:
        """Create a room. It retains all messages unless limited by `keep_messages` or `keep_s`.

        Raises Conflict (the room exists), LimitReached and, like every chat call, InvalidInput, TooLarge,
        Unauthorized and subclasses of Unavailable.
        """
        keep_ms = None if keep_s is None else _milliseconds(keep_s)
        return await self._core.command(Create(room, keep_messages, keep_ms), _decode_room)

    async def archive(self, room: str) -> RoomChanged:
        """Archive a room permanently; its history stays readable.

        Raises NotFound, Conflict (it is archived).
        """
        return await self._core.command(Archive(room), _decode_room)

    async def rooms(self, *, stale: bool = False) -> list[RoomInfo]:
        """List rooms by name, including archived rooms."""
        rooms: list[RoomInfo] = []
        cursor = None
        while True:
            page = await self._core.query(Rooms(MAX_ROWS, cursor), _decode_rooms, stale=stale)
            rooms += page.items
            cursor = page.cursor
            if cursor is None:
                return rooms

    async def send(
        self, room: str, text: str, *, sender: str | None = None, reply_to: int | None = None
    ) -> Posted:
        """Post a message once and return its sequence. `reply_to` is the sequence of its parent.

        Raises NotFound (no such room, or no such message to reply to), Conflict (the room is archived),
        NoSpace.
        """
        return await self._core.command(Post(room, user(sender), text, reply_to), _decode_posted)

    async def edit(self, room: str, sequence: int, text: str, *, sender: str | None = None) -> Posted:
        """Replace the text of your own message.

        Raises NotFound, Denied (another user sent it), Conflict (redacted, or the room archived), NoSpace.
        """
        return await self._core.command(Edit(room, sequence, text, user(sender)), _decode_posted)

    async def redact(self, room: str, sequence: int, *, sender: str | None = None) -> Posted:
        """Permanently delete the text of your own message. Raises NotFound, Denied."""
        return await self._core.command(Redact(room, sequence, user(sender)), _decode_posted)

    async def history(
        self,
        room: str,
        *,
        since: int | None = None,
        before: int | None = None,
        since_ms: int | None = None,
        last: int | None = None,
        limit: int | None = None,
        stale: bool = False,
    ) -> AsyncIterator[Message]:
        """Iterate over up to `limit` messages of a room in order, fetching pages as needed.

        Selects sequences greater than `since` and less than `before`, sent at or after `since_ms` (Unix time
        in milliseconds). `last` keeps only the newest N. `stale` reads one member's local state, which may be
        out of date. Raises NotFound.
        """
        pages = self.pages(
            room, since=since, before=before, since_ms=since_ms, last=last, limit=limit, stale=stale
        )
        async for page in pages:
            for message in page:
                yield message

    async def pages(
        self,
        room: str,
        *,
        since: int | None = None,
        before: int | None = None,
        since_ms: int | None = None,
        last: int | None = None,
        limit: int | None = None,
        stale: bool = False,
    ) -> AsyncIterator[Sequence[Message]]:
        """Iterate over a room's history in pages."""
        after = since or 0
        if last is not None:
            after = await self._before_the_last(room, last, after, before, stale=stale)
        left = limit
        while left is None or left > 0:
            size = MAX_ROWS if left is None else min(left, MAX_ROWS)
            page = await self.page(
                room, since=after, before=before, since_ms=since_ms, limit=size, stale=stale
            )
            yield page.items
            if not page.more:
                return
            after = page.items[-1].sequence
            left = None if left is None else left - len(page.items)

    async def _before_the_last(
        self, room: str, last: int, since: int, before: int | None, *, stale: bool
    ) -> int:
        """The sequence after which the newest so many begin: there are no gaps, so it can be counted."""
        if last < 1:
            raise InvalidInput(f"last is {last}; it must be at least 1")
        newest = await self.page(room, last=1, stale=stale)
        end = newest.last if before is None else min(newest.last, before - 1)
        return max(since, end - last)

    async def page(
        self,
        room: str,
        *,
        since: int = 0,
        before: int | None = None,
        since_ms: int | None = None,
        last: int | None = None,
        limit: int = MAX_ROWS,
        stale: bool = False,
    ) -> Messages:
        """Return one page of history, with the room's range and whether more follows. Raises NotFound."""
        query = History(room, since, before, since_ms, last, limit)
        return await self._core.query(query, _decode_messages, stale=stale)

    async def search(
        self, text: str, *, room: str | None = None, limit: int = MAX_FOUND, stale: bool = False
    ) -> FoundPage:
        """Return up to 100 of the newest messages that match a query: `words "a phrase" pre* -not`.

        Raises InvalidInput (invalid query), NotFound (no such room).
        """
        return await self._core.query(Search(text, room, limit), _decode_found, stale=stale)

    async def mark_read(self, room: str, sequence: int, *, reader: str | None = None) -> Marked:
        """Advance the read marker; 0 removes it. Raises NotFound, LimitReached."""
        return await self._core.command(Mark(room, user(reader), sequence), _decode_marked)

    async def readers(self, room: str) -> Readers:
        """List each reader's marker and unread count. Raises NotFound."""
        return await self._core.query(Markers(room), _decode_readers)

    def follow(
        self,
        room: str,
        *,
        since: int | None = None,
        changes: bool = False,
        give_up_s: float | None = None,
    ) -> AsyncFollowing[Message]:
        """Follow a room: an async iterator of its messages, and a context manager.

        Starts after the sequence `since`, or by default with the next new message. With `changes`, edited and
        redacted messages are delivered again in their current form. Fails over without losing, reordering or
        repeating messages, and retries indefinitely or until no member has been reachable for `give_up_s`
        seconds. Raises NotFound and, with `give_up_s`, NoQuorum and Unreachable.
        """
        source = RoomSource(self._core, self, room, since, changes=changes, give_up_s=give_up_s)
        return AsyncFollowing(self._core, source)


class RoomSource:
    """The messages of a room with a sequence greater than `since`, or those posted from now on."""

    def __init__(
        self,
        core: Core,
        chat: AsyncChat,
        room: str,
        since: int | None,
        *,
        changes: bool,
        give_up_s: float | None,
    ) -> None:
        self._core = core
        self._chat = chat
        self._room = room
        self._changes = changes
        self._give_up_s = give_up_s
        self._last = since
        """The sequence of the last message handed out; None while it is not known where to begin."""
        self._began = False
        self._behind = False
        """Whether there is more to read, or may be."""
        self._was_read = False
        """Whether the room is known to exist, and where to begin in it."""
        self._entering = False
        self._changed: set[int] = set()
        """Messages handed out that have changed since."""
        self._said: list[Bookmark | Interruption] = []
        """What is handed out after everything that came before it."""
        self._failing_since_s: float | None = None
        self._events = self._follow()

    @property
    def connected(self) -> bool:
        return self._events.connected and self._was_read

    @property
    def member(self) -> str | None:
        return self._events.member

    @property
    def age_ms(self) -> int | None:
        return self._events.age_ms

    def place(self, message: Message) -> int:
        return message.sequence

    def begin(self, limit_s: float) -> None:
        self._entering = True
        self._events.begin(limit_s)

    async def aclose(self) -> None:
        await self._events.aclose()

    async def step(self) -> Sequence[Heard]:
        """Read what there is to read, or else wait for an event; what came of it."""
        if heard := await self._read():
            return heard
        try:
            news = await self._events.step()
        except Compacted:
            self._events, self._began = self._follow(), False
            return []
        for item in news:
            self._hear(item)
        return []

    def _follow(self) -> EventSource[Event]:
        topics = (_POSTED, *(_CHANGED if self._changes else ()))
        wanted = Wanted(topics=topics, subject=self._room, give_up_s=self._give_up_s)
        return EventSource(self._core, wanted, lambda event: event)

    def _hear(self, item: Event | Bookmark | Interruption) -> None:
        """Remember what there is to read, and what else was said."""
        if not self._began and not isinstance(item, Interruption):
            # From here on nothing is posted without an event: so what was posted before is read once.
            self._began = self._behind = True
        if isinstance(item, Bookmark | Interruption):
            self._said.append(item)
        elif item.type != _POSTED:
            self._changed.add(item.fields["sequence"])
        elif self._last is None or item.fields["sequence"] > self._last:
            self._behind = True

    async def _read(self) -> list[Heard]:
        """What there is to hand out, read from the history where necessary; nothing is an answer too."""
        try:
            changed = await self._read_changed() if self._changed else []
            page = await self._read_on() if self._behind else None
        except RaftosError as error:
            return self._failed(error)
        # Only now, so that who cancels this wait finds everything as it was.
        self._changed.clear()
        self._failing_since_s = None
        heard: list[Heard] = [*changed]
        if page is not None:
            heard += page.items
            self._last = page.items[-1].sequence if page.more else page.last
            self._behind, self._was_read, self._entering = page.more, True, False
        if not self._behind:
            heard += map(self._placed, self._said)
            self._said.clear()
        return heard

    def _placed(self, said: Bookmark | Interruption) -> Bookmark | Interruption:
        """Bookmarks of a room name the last message before them."""
        if isinstance(said, Interruption):
            return said
        return _RoomBookmark(self._last or 0, said.member, said.age_ms, said.position)

    async def _read_on(self) -> Messages:
        if self._last is None:
            return await self._chat.page(self._room, since=MAX_INTEGER)
        page = await self._chat.page(self._room, since=self._last)
        if page.last < self._last:
            raise InvalidInput(f"since is {self._last}, but the last message of the room is {page.last}")
        return page

    async def _read_changed(self) -> list[Message]:
        """The messages that have changed, as they are now; of those, what was handed out before."""
        sequences = sorted(each for each in self._changed if self._last is not None and each <= self._last)
        pages = await asyncio.gather(
            *(self._chat.page(self._room, since=each - 1, before=each + 1) for each in sequences)
        )
        return [message for page in pages for message in page.items]

    def _failed(self, error: RaftosError) -> list[Heard]:
        """After a read that failed: raise what will not pass, else say so; the next read tries again."""
        now_s = time.monotonic()
        self._failing_since_s = self._failing_since_s or now_s
        if (
            self._entering
            or not error.retryable
            or (self._give_up_s is not None and now_s >= self._failing_since_s + self._give_up_s)
        ):
            raise error
        return [Interruption(self.member, error)]


class BlockingChat(Blocking):
    """`client.chat`: rooms full of messages."""

    create = blocking(AsyncChat.create)
    archive = blocking(AsyncChat.archive)
    rooms = blocking(AsyncChat.rooms)
    send = blocking(AsyncChat.send)
    edit = blocking(AsyncChat.edit)
    redact = blocking(AsyncChat.redact)
    history = blocking_pages(AsyncChat.pages)
    page = blocking(AsyncChat.page)
    search = blocking(AsyncChat.search)
    mark_read = blocking(AsyncChat.mark_read)
    readers = blocking(AsyncChat.readers)
    follow = following(AsyncChat.follow)


def user(name: str | None = None) -> str:
    """Who this is: `name`, or else `RAFTOS_USER`, or the login name. Raises InvalidInput where there is none.

    An empty name is none to fall back from: a script whose variable is unset must not speak as its login.
    """
    if name is not None:
        return name
    try:
        return os.environ.get("RAFTOS_USER") or getpass.getuser()
    except (KeyError, OSError) as error:
        raise InvalidInput("cannot determine the user name; set RAFTOS_USER") from error


def _milliseconds(duration_s: float) -> int:
    if not 0 < duration_s < 1e12:
        raise InvalidInput(f"keep_s is {duration_s:g}; it must be above 0 and below 1e12 seconds")
    return max(1, round(duration_s * 1000))
