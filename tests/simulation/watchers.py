"""Simulated watchers that keep disconnecting and resuming, checked event by event against the ledger.

A watcher decodes with the production client's `EventDecoder`, and resumes on a random member after its last
complete revision. Each event must be the next matching one in the ledger, and no bookmark may skip one. So a
watcher receives every event once and in order, unless it gets `Compacted` and continues from the oldest
retained revision.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftos.api.routes import watch
from raftos.client.events import Event, EventDecoder
from raftos.client.following import Bookmark
from raftos.errors import Compacted, InvalidInput, RaftosError
from tests.simulation.caller import ATTEMPT_S
from tests.simulation.history import Violation
from tests.simulation.ledger import WatchFilter
from tests.simulation.streams import Stream
from tests.simulation.world import World

VISIT_S = 1.5
"""The mean time that a watcher stays connected to one member."""


class Watcher:
    """A watching client. With a long `rest_s` between connections, it may fall behind compaction."""

    def __init__(
        self,
        world: World,
        name: str,
        wish: WatchFilter,
        *,
        since: int | None,
        stale: bool = False,
        rest_s: float = 0.05,
    ) -> None:
        self.world = world
        self.name = name
        self.wish = wish
        self.stale = stale
        self.rest_s = rest_s
        self.calm = False
        self.visits = self.told = self.came_late = 0
        self._since = since
        self._position: int | None = None
        self._place: int | None = None
        """The ledger index of the next expected event; None until the starting point is known."""
        self._stream: Stream | None = None
        self._decoder: EventDecoder

    @property
    def is_complete(self) -> bool:
        """Whether the watcher has received every matching event so far."""
        ledger = self.world.ledger
        return self._place is not None and ledger.next_matching(self.wish, self._place) == len(ledger.events)

    @property
    def _known(self) -> int | None:
        """The revision after which the watcher expects events; None if the member chooses the start."""
        if self._position is not None or self._since is None or self._since < 0:
            return self._position
        return self._since

    def calm_down(self) -> None:
        """Stop disconnecting voluntarily, and connect now if disconnected."""
        self.calm = True
        self.go()

    def go(self) -> None:
        """Open a stream at a random member, unless one is open."""
        if self._stream is not None:
            return
        world = self.world
        member = world.random.choice(world.names)
        since = self._since if self._position is None else self._position
        self._decoder = EventDecoder(member)
        self._stream = stream = Stream(
            world, member, watch.WatchOptions(self.wish.filter, since, self.stale), self
        )
        world.note("follow", self.name, member, since)
        self.visits += 1
        world.after(ATTEMPT_S, lambda: None if stream.began else self._leave(stream))
        world.after(world.random.expovariate(1 / VISIT_S), lambda: None if self.calm else self._leave(stream))

    def _leave(self, stream: Stream) -> None:
        if stream is not self._stream:
            return
        stream.close()
        self._stream = None
        if not self.world.care.whole_revisions:
            self._accept(self._decoder._unfinished)
        rest_s = 0.05 if self.calm else self.rest_s
        self.world.after(self.world.random.expovariate(1 / rest_s), self.go)

    # Stream callbacks.

    def hear(self, stream: Stream, piece: bytes) -> None:
        if stream is not self._stream:
            return
        items = self._decoder.feed(piece)
        self._check_stream(stream, items)
        self._accept(items)
        self.world.note("hear", self.name, len(piece), self._position)
        if self._decoder.end is not None:
            self._ended(stream, self._decoder.end)

    def broken(self, stream: Stream, error: RaftosError | None) -> None:
        if stream is self._stream:
            self._ended(stream, error)

    def _ended(self, stream: Stream, error: RaftosError | None) -> None:
        self.world.note("ended", self.name, stream.member, type(error).__name__)
        if isinstance(error, Compacted):
            self._on_compacted(error.oldest_revision)
        elif isinstance(error, InvalidInput) and not self.stale:
            raise Violation(
                f"{stream.member} confirmed that it is up to date, but is behind {self.name}: {error}"
            )
        self._leave(stream)

    def _on_compacted(self, oldest: int) -> None:
        """Handle `Compacted`: check that it is justified, and continue from the oldest retained revision."""
        if (known := self._known) is not None and oldest <= known:
            raise Violation(
                f"{self.name}, who knows all to {known}, is told that it comes too late for {oldest}"
            )
        self.came_late += 1
        self._position = oldest
        self._place = self.world.ledger.place_after(oldest)

    def _accept(self, items: Sequence[Event | Bookmark]) -> None:
        """Advance the position by whole revisions and skip duplicates, as the real client does."""
        before = position = -1 if self._position is None else self._position
        for item in items:
            if isinstance(item, Bookmark):
                position = max(position, item.position)
                self._check_bookmark(item.position)
            elif item.revision > before:
                position = item.revision
                self._check_event(item)
        if items:
            self._position = position

    # Checks.

    def _check_stream(self, stream: Stream, items: Sequence[Event | Bookmark]) -> None:
        """Check that a member sends only events after the requested revision."""
        since = stream.wish.since
        for item in items:
            if isinstance(item, Event) and since is not None and item.revision <= since:
                raise Violation(f"{stream.member} tells {self.name}, who knows all to {since}, of {item}")

    def _next(self, revision: int) -> int:
        """The ledger index of the next expected event. A watcher without a position starts at `revision`."""
        ledger = self.world.ledger
        if self._place is None:
            known = self._known
            self._place = ledger.place_after(revision - 1 if known is None else known)
        self._place = ledger.next_matching(self.wish, self._place)
        return self._place

    def _check_event(self, event: Event) -> None:
        self.told += 1
        place, events = self._next(event.revision), self.world.ledger.events
        if place < len(events) and events[place] == event:
            self._place = place + 1
        elif event not in events:
            raise Violation(f"{self.name} is told of what nobody has applied: {event}")
        elif place < len(events) and events[place].revision < event.revision:
            raise Violation(f"{self.name} has missed {events[place]}, and is told of {event}")
        else:
            raise Violation(f"{self.name} is told twice or in another order: {event}")

    def _check_bookmark(self, revision: int) -> None:
        place, events = self._next(revision + 1), self.world.ledger.events
        if place < len(events) and events[place].revision <= revision:
            raise Violation(f"{self.name} has missed {events[place]}: a bookmark says {revision}")
