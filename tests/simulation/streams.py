"""A member's side of an event stream: `raftos/api/routes/watch.py` on virtual time.

The parts that determine a watcher's events are the production ones: `start_of`, paging through retained
events, the state machine's event batches, and rendering. Stream groups, an optimization, are omitted. Data
arrives delayed, in order and split anywhere; a disconnect loses what is in flight.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from raftos.api.http import sse
from raftos.api.routes.watch import WatchOptions, compacted, start_of
from raftos.errors import NotReady, RaftosError
from raftos.state.events import EventBatch
from tests.simulation.caller import confirm
from tests.simulation.care import uncommitted_events
from tests.simulation.world import World

TICK_S = 0.25
LOST_S = 2.0
PAGES_BYTES = (1, 300, 3_000)
ARRIVAL_S = (0.002, 0.002, 0.002, 0.1)
"""The mean network delays to choose from; the long one models packet loss."""


class Listener(Protocol):
    """The receiver of a stream."""

    def hear(self, stream: Stream, piece: bytes) -> None: ...

    def broken(self, stream: Stream, error: RaftosError | None) -> None:
        """Handle a disconnect, or with `error`, the rejection of the request."""


class Stream:
    """One watch request at one member, until either side closes it."""

    def __init__(self, world: World, member: str, options: WatchOptions, listener: Listener) -> None:
        self.member = member
        self.wish = options
        self.began = False
        """Whether the member has accepted the request."""
        self._world = world
        self._node = world.nodes[member]
        self._listener = listener
        self._siblings = self._node.streams
        self._siblings.append(self)
        self._live = False
        self._position = 0
        self._pending: list[EventBatch] = []
        self._arrival = world.now
        self._lost_at: float | None = None
        if options.stale or not world.care.confirms_first:
            self._later(world.random.expovariate(1 / 0.001), self._start)
        else:
            confirm(world, member, self._confirmed)

    def close(self) -> None:
        """Stop sending on this stream."""
        if self in self._siblings:
            self._siblings.remove(self)

    def cut(self) -> None:
        """Drop the connection, as when the member dies; the watcher notices a little later."""
        self.close()
        self._world.after(0.005 * self._world.random.random(), lambda: self._listener.broken(self, None))

    def tell(self, batches: Sequence[EventBatch]) -> None:
        """Queue the events of an apply batch that the state machine has saved."""
        if self._live:
            if not self._pending:
                self._later(self._world.random.expovariate(1 / 0.01), self._flush)
            self._pending += batches

    # The steps of the request handler.

    def _later(self, delay: float, step: Callable[[], None]) -> None:
        self._node.later(delay, lambda: step() if self in self._siblings else None)

    def _confirmed(self, result: object) -> None:
        if isinstance(result, RaftosError):
            self._reject(result)
        elif self in self._siblings:
            self._start()

    def _start(self) -> None:
        try:
            self._position = self._start_of()
        except RaftosError as error:
            self._reject(error)
            return
        self.began = True
        self._page()
        self._later(TICK_S, self._tick)

    def _start_of(self) -> int:
        since, care, machine = self.wish.since, self._world.care, self._node.machine
        if since is not None and since >= 0:
            is_ahead = since > machine.revision
            if not (care.checks_position if is_ahead else care.notices_dropped):
                return since
        return start_of(self.wish, machine)

    def _page(self) -> None:
        world = self._world
        page = self._node.reader.events(self._position, world.random.choice(PAGES_BYTES))
        if page.dropped > self._position and world.care.notices_dropped:
            self._end(compacted(self._position, page.dropped))
            return
        self._send(sse.render(page.entries, self.wish.wanted))
        if page.entries:
            self._position = page.entries[-1].last_revision
        if page.more:
            self._later(world.random.expovariate(1 / 0.005), self._page)
        elif world.care.one_step_handover:
            self._go_live()
        else:
            self._later(0.005, self._go_live)

    def _go_live(self) -> None:
        self._live = True
        self._send_bookmark()

    def _flush(self) -> None:
        batches, self._pending = self._pending, []
        self._send(sse.render(batches, self.wish.wanted))

    def _tick(self) -> None:
        self._later(TICK_S, self._tick)
        if self._is_lost() and not self.wish.stale:
            self._end(NotReady("no leader is known"))
        elif self._live:
            if not self._world.care.agreed_first:
                self._pending += uncommitted_events(self._node.journal, self._node.machine)
            if self._world.care.bookmarks_last:
                self._flush()
            self._send_bookmark()

    def _is_lost(self) -> bool:
        """Whether the member has had no quorum for `LOST_S`."""
        if self._node.replica.status().has_quorum:
            self._lost_at = None
            return False
        self._lost_at = self._lost_at or self._world.now
        return self._world.now >= self._lost_at + LOST_S

    # Sending.

    def _send_bookmark(self) -> None:
        self._send(sse.bookmark(self._node.machine.revision, self.member, 0))

    def _reject(self, error: RaftosError) -> None:
        self.close()
        self._arrive(lambda: self._listener.broken(self, error))

    def _end(self, error: RaftosError) -> None:
        self._send(sse.ending(error, None))
        self.close()

    def _send(self, data: bytes) -> None:
        """Send data whole or in two parts. Occasionally the connection breaks after the first part."""
        random = self._world.random
        if not data:
            return
        if random.random() < 0.7:
            self._arrive(lambda: self._listener.hear(self, data))
            return
        at = random.randrange(len(data))
        self._arrive(lambda: self._listener.hear(self, data[:at]))
        if random.random() < 0.9:
            self._arrive(lambda: self._listener.hear(self, data[at:]))
        else:
            self.close()
            self._arrive(lambda: self._listener.broken(self, None))

    def _arrive(self, event: Callable[[], None]) -> None:
        world = self._world
        usual_s = world.random.choice(ARRIVAL_S)
        self._arrival = max(self._arrival, world.now + world.random.expovariate(1 / usual_s))
        world.after(self._arrival - world.now, event)
