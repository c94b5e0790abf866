"""Following: what happens in the cluster, read as it happens.

Events, changes of keys and the messages of a room are followed in the same way. A **source** says how to go
on, one step at a time: a step connects, reads, or goes over to another member. `AsyncFollowing` makes an
iterator of its steps, and `Following` one for ordinary code.

What a follower hands out is complete, in order and there once, whatever becomes of the member it listens to.
Its `position` is what to give as `since` to go on there later: it moves over an item only when all that
belongs together with it was handed out, as the events of one transaction do.
"""

from __future__ import annotations

import asyncio
import functools
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from operator import attrgetter
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeAlias, TypeVar

import msgspec

from raftos.client import at_fork
from raftos.client.blocking import Background, Blocking, result_of, unlock
from raftos.client.core import Core
from raftos.errors import InvalidInput, RaftosError

Params = ParamSpec("Params")
Value = TypeVar("Value")
_revision_of = attrgetter("revision")


class _AcceptsRevision(msgspec.StructMeta):
    """The first release called the argument `position` of a bookmark `revision`."""

    def __call__(self, *args: Any, **fields: Any) -> Any:
        if "revision" in fields:
            args = (*args, fields.pop("revision"))
        return super().__call__(*args, **fields)


class Bookmark(msgspec.Struct, frozen=True, metaclass=_AcceptsRevision):
    """All items up to `position` were delivered. `member` was last known to be current `age_ms` earlier."""

    position: int = msgspec.field(name="revision")  # As members say it of events.
    member: str
    age_ms: int

    @property
    def revision(self) -> int:
        """The cluster's revision. It equals `position`, except when following a room."""
        return self.position


class Interruption(msgspec.Struct, frozen=True):
    """The connection was lost and the client is reconnecting. `member` is None if it never connected."""

    member: str | None
    error: RaftosError


News: TypeAlias = Value | Bookmark | Interruption


class Source(Protocol[Value]):
    """Where news come from. Cancelling a step loses nothing."""

    @property
    def connected(self) -> bool:
        """Whether a member tells, from a position that is known."""

    @property
    def member(self) -> str | None: ...

    @property
    def age_ms(self) -> int | None: ...

    def begin(self, limit_s: float) -> None:
        """Be connected within so many seconds, or let a step raise."""

    async def step(self) -> Sequence[News[Value]]:
        """Do what comes next; returns what came of it, often nothing. Raises what will not pass."""

    async def aclose(self) -> None: ...

    def place(self, value: Value) -> int:
        """The position after this item; items that belong together share it."""


class Arrivals(Generic[Value]):
    """What has arrived and was not handed out yet."""

    def __init__(self, place: Callable[[Value], int] = _revision_of) -> None:
        self._place = place
        self._waiting: deque[News[Value]] = deque()
        self._position: int | None = None

    @property
    def position(self) -> int | None:
        """Complete up to here: bookmarks that come next were reached already."""
        position = self._position
        for item in self._waiting:
            if not isinstance(item, Bookmark):
                break
            position = item.position
        return position

    revision = position

    def add(self, news: Sequence[News[Value]]) -> None:
        self._waiting += news

    def take(self) -> Value | None:
        """The next item, with what else is on the way to it; None where there is none."""
        while self._waiting:
            item = self._waiting.popleft()
            if isinstance(item, Bookmark):
                self._move(item.position)
            elif not isinstance(item, Interruption):
                if not self._is_one_with_the_next(item):
                    self._move(self._place(item))
                return item
        return None

    def take_all(self) -> list[News[Value]]:
        taken = list(self._waiting)
        self._waiting.clear()
        for item in taken:
            if isinstance(item, Bookmark):
                self._move(item.position)
            elif not isinstance(item, Interruption):
                self._move(self._place(item))
        return taken

    def _is_one_with_the_next(self, item: Value) -> bool:
        following = self._waiting[0] if self._waiting else None
        if following is None or isinstance(following, Bookmark | Interruption):
            return False
        return self._place(following) == self._place(item)

    def _move(self, position: int) -> None:
        # A message that was edited comes again, and is no step back.
        self._position = position if self._position is None else max(self._position, position)


class Followed(Generic[Value]):
    """How a follower is doing."""

    def __init__(self, source: Source[Value]) -> None:
        self.source = source
        self._arrivals: Arrivals[Value] = Arrivals(source.place)
        self._has_begun = False
        self._stayed_behind = False

    def _begin(self) -> None:
        """Stay with this process from now on. Raises InvalidInput in a child that was forked since."""
        if self._stayed_behind:
            raise InvalidInput("this follower belongs to the parent process; open one after the fork")
        if not self._has_begun:
            self._has_begun = True
            at_fork.tell(self, Followed._forked)

    def _forked(self) -> None:
        self._stayed_behind = True

    @property
    def position(self) -> int | None:
        """The position delivered so far; pass it as `since` to resume. None until it is known."""
        return self._arrivals.position

    @property
    def revision(self) -> int | None:
        """An alias of `position`."""
        return self.position

    @property
    def connected(self) -> bool:
        """Whether the stream is connected to a member."""
        return self.source.connected

    @property
    def member(self) -> str | None:
        """The name of the connected member; None if disconnected or not yet known."""
        return self.source.member

    @property
    def age_ms(self) -> int | None:
        """Milliseconds since the stream was last known to be current; None if unknown."""
        return self.source.age_ms


class AsyncFollowing(Followed[Value]):
    """A stream: an async iterator that runs until closed, and a context manager.

    Entering the block connects, so no later change is missed; it raises NoQuorum or Unreachable after the
    client's timeout. Only one task may read at a time. Cancelling a read loses nothing.
    """

    def __init__(self, core: Core, source: Source[Value]) -> None:
        super().__init__(source)
        self._core = core
        self._wait: asyncio.Timeout | None = None
        self._closed = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Value:
        while (item := self._arrivals.take()) is None:
            self._arrivals.add(news := await self._next())
            if not news:
                raise StopAsyncIteration
        return item

    async def news(self) -> list[News[Value]]:
        """Return all buffered items, bookmarks and interruptions in order, waiting for at least one.

        Empty only after the stream is closed. Raises the same errors as iteration.
        """
        if taken := self._arrivals.take_all():
            return taken
        self._arrivals.add(await self._next())
        return self._arrivals.take_all()

    async def aclose(self) -> None:
        """Close the stream and end any pending iteration."""
        was_closed, self._closed = self._closed, True
        if self._wait is not None and not was_closed:
            self._wait.reschedule(0)
        await self.source.aclose()

    async def __aenter__(self) -> Self:
        try:
            self.source.begin(self._core.timeout_s)
            while not self.source.connected and (news := await self._next()):
                self._arrivals.add(news)
        except BaseException:  # Also cancelling: a block that is not entered closes nothing.
            await self.aclose()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def _next(self) -> Sequence[News[Value]]:
        """What arrives next, at least one item; empty only when closed. Raises what will not pass."""
        self._begin()
        if self._wait is not None:
            raise InvalidInput("another task is reading this follower; open a follower for each task")
        self._core.closes(self)
        try:
            async with asyncio.timeout(None) as self._wait:
                while not self._closed:
                    if news := await self.source.step():
                        return news
        except TimeoutError:
            pass  # Only `aclose` sets this timeout.
        finally:
            self._wait = None
        return []


class Following(Followed[Value]):
    """A follower for ordinary code: an iterator without an end, unless it is closed, and a context manager.

    As `AsyncFollowing`. Any thread may take the next item, each item goes to one of them, and any may
    `close`. Ctrl-C interrupts a wait without losing anything.
    """

    def __init__(self, background: Background, following: AsyncFollowing[Value]) -> None:
        super().__init__(following.source)
        self._background = background
        self._following = following
        self._turn = threading.Lock()
        self._coming: Future[list[News[Value]]] | None = None

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Value:
        self._begin()
        with self._turn:
            while (item := self._arrivals.take()) is None:
                if not self._wait():
                    raise StopIteration
        return item

    def news(self) -> list[News[Value]]:
        """Return all buffered items, bookmarks and interruptions in order, waiting for at least one.

        Empty only after the stream is closed. Raises the same errors as iteration.
        """
        self._begin()
        with self._turn:
            return self._arrivals.take_all() or (self._arrivals.take_all() if self._wait() else [])

    def close(self) -> None:
        """Leave the member. A thread that waits for an item is told that there are no more."""
        with suppress(InvalidInput):  # The client was closed, and this with it.
            self._background.run(self._following.aclose())

    def __enter__(self) -> Self:
        self._background.run(self._following.__aenter__())
        self._arrivals.add(self._background.run(self._following.news()))
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _wait(self) -> bool:
        """Let something arrive; whether something did. Interrupted, it is taken up again by the next call."""
        if self._coming is None:
            self._coming = self._background.start(self._following.news())
        coming = self._coming
        try:
            with suppress(CancelledError):
                coming.exception()  # Waits until it is done.
            self._coming = None
            news = result_of(coming)
        finally:
            unlock(coming)
        self._arrivals.add(news)
        return bool(news)


def following(
    verb: Callable[Concatenate[Any, Params], AsyncFollowing[Value]],
) -> Callable[Concatenate[Blocking, Params], Following[Value]]:
    """The same verb, for ordinary code."""

    @functools.wraps(verb)
    def call(self: Blocking, /, *args: Params.args, **kwargs: Params.kwargs) -> Following[Value]:
        return Following(self._background, verb(self._verbs, *args, **kwargs))

    return call
