"""etcd watches: streams every change from a revision, once and in order.

A member reads each new change once, encodes it once per codec, and sends it to the **synced** watches whose
range has its key. A watch that starts in the past, or whose client reads slowly, is unsynced: it pages
through the history, together with the equal watches of its stream, and is synced again when it reaches the
newest revision. All members have that history, so a client can resume at any of them without gaps or
duplicates.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count, islice
from typing import Any, Protocol

import structlog

from raftos.errors import Fault, RaftosError, TooLarge, Unavailable
from raftos.gateways.etcd import responses, wire
from raftos.gateways.etcd.range_index import RangeIndex
from raftos.gateways.etcd.responses import Message
from raftos.member.member import Member
from raftos.rpc.base import Identity
from raftos.state.domains import etcd
from raftos.state.domains.etcd.queries import Wanted, wanted_changes

RANGE = "etcd.range"
"""The query whose permission a client must retain for as long as its watch runs."""
PROGRESS_S = 10.0
CHECK_INTERVAL_S = 1.0
MAX_WATCHES = 100_000
"""The limit on one member's watches. A watch counts once more for each KiB of its keys."""

# A revision with more to send is read on the reader thread.
MAX_LOOP_BYTES = 4 * 1024 * 1024
MAX_LOOP_CHANGES = 2 * etcd.MAX_PAGE

SHARED_SEND_BYTES = 64 * 1024
"""How much is sent to equal watches between two checks of their stream's room."""
MAX_SHARING = 2_000
"""How many unsynced watches one page serves, which bounds the work of a loop iteration."""

FRAGMENT_BYTES = etcd.MAX_REQUEST_BYTES
_FILTERS = {"NOPUT": 0, "NODELETE": 1}

_log = structlog.get_logger(__name__)


class Sink(Protocol):
    """Where a codec receives the responses of one stream."""

    @property
    def encode_event(self) -> Callable[[Message], bytes]:
        """Encodes an event so that it can be concatenated. All sinks of a codec have the same function."""

    @property
    def is_full(self) -> bool:
        """Whether the client has too much to read."""

    def send(self, response: Message, blocks: Sequence[bytes]) -> None:
        """Send one message, with the events in `blocks`."""

    def send_to_each(self, header: Message, watch_ids: Sequence[int], block: bytes) -> None:
        """Send the same events to several watches, in a message for each."""

    async def drained(self) -> None:
        """Wait until the sink is not full. Raises ConnectionResetError."""

    def check(self) -> None:
        """Raise RaftosError if the stream should end. Called once a second."""


def _weight(request: wire.WatchCreate) -> int:
    return 1 + (len(request.key) + len(request.range_end)) // 1024


def _blocks(events: Iterable[bytes]) -> Iterator[bytes]:
    """Concatenate events into blocks that fit a fragment, and that one loop iteration can encode."""
    block: list[bytes] = []
    size_bytes = 0
    for event in events:
        if block and (size_bytes + len(event) > FRAGMENT_BYTES or len(block) == MAX_LOOP_CHANGES):
            yield b"".join(block)
            block = []
            size_bytes = 0
        block.append(event)
        size_bytes += len(event)
    if block:
        yield b"".join(block)


@dataclass(eq=False)
class _Watch:
    stream: WatchStream
    request: wire.WatchCreate
    since: int
    """No change before this revision is outstanding. While synced, the hub's revision may be later."""
    sent_s: float
    catching_up: asyncio.Task[None] | None = None

    def __post_init__(self) -> None:
        self.form = self.stream, self.request.prev_kv, *self.request.filters
        """Watches with the same form get the same encoding of a change, on the same stream."""

    @property
    def next_page(self) -> object:
        """Equal for the unsynced watches that need the same page."""
        return self.form, self.since, self.request.key, self.request.range_end

    def wanted(self, key: bytes) -> Wanted:
        if not etcd.holds(self.request.key, self.request.range_end, key):
            return Wanted.NOTHING
        return Wanted.WITH_PREVIOUS if self.request.prev_kv else Wanted.CHANGE

    def accepts(self, change: etcd.Change) -> bool:
        return change.pair.mod >= self.since and int(change.pair.version == 0) not in self.request.filters

    def encode(self, change: etcd.Change) -> bytes:
        return self.stream.sink.encode_event(responses.event(change, with_previous=self.request.prev_kv))

    def send(self, revision: int, blocks: Sequence[bytes]) -> None:
        """Send the events of whole revisions, in one message unless the client accepts fragments."""
        self.sent_s = time.monotonic()
        first = 0
        size_bytes = 0
        for position, block in enumerate(blocks) if self.request.fragment else ():
            if size_bytes and size_bytes + len(block) > FRAGMENT_BYTES:
                self.stream.respond(self.request.watch_id, revision, blocks[first:position], fragment=True)
                first = position
                size_bytes = 0
            size_bytes += len(block)
        self.stream.respond(self.request.watch_id, revision, blocks[first:])


class WatchHub:
    """Serves all watches of one etcd listener."""

    def __init__(self, member: Member, header: Callable[[int], Message]) -> None:
        self.member = member
        self.header = header
        self.streams: set[WatchStream] = set()
        self.count = 0
        self._synced: RangeIndex[_Watch] = RangeIndex()
        self._unsynced: defaultdict[object, dict[_Watch, None]] = defaultdict(dict)
        """By `next_page`. The watches of a stream fall behind together when it is full."""
        self._revision = 0
        """The revision up to which the synced watches have been served."""
        self._is_scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._history = asyncio.Lock()
        """Unsynced watches read one page per loop iteration between them, so that they cannot starve Raft."""
        member.consensus.on_applied(self._schedule)
        member.credentials.on_change(self._reauthorize)

    def open(self, sink: Sink, who: Identity) -> WatchStream:
        stream = WatchStream(self, sink, who)
        self.streams.add(stream)
        if self._timer is None:
            self._check()
        return stream

    def close(self) -> None:
        for stream in list(self.streams):
            stream.close(Unavailable("this member is stopping"))

    @property
    def latest(self) -> int:
        return self.member.machine.tallies[etcd.REVISION] + 1

    @property
    def revision(self) -> int:
        return self._revision if self._synced else self.latest

    def add(self, watch: _Watch) -> None:
        self.count += _weight(watch.request)
        if not self._try_sync(watch):
            self._unsync(watch)

    def remove(self, watch: _Watch) -> None:
        self.count -= _weight(watch.request)
        self._synced.discard(watch, watch.request.key, watch.request.range_end)
        if watch.catching_up is not None:
            watch.catching_up.cancel()
            self._leave_unsynced(watch)

    def is_current(self, watch: _Watch) -> bool:
        """Whether the hub's revision may be reported: no event is outstanding, and it is no step back."""
        return watch.catching_up is None and watch.since <= self._revision + 1

    def _try_sync(self, watch: _Watch) -> bool:
        self._revision = self.revision
        if watch.since <= self._revision:
            return False
        self._synced.add(watch, watch.request.key, watch.request.range_end)
        watch.catching_up = None
        return True

    def _unsync(self, watch: _Watch) -> None:
        self._synced.discard(watch, watch.request.key, watch.request.range_end)
        watch.catching_up = asyncio.create_task(self._catch_up(watch), name="etcd watch")
        self._unsynced[watch.next_page][watch] = None

    def _leave_unsynced(self, watch: _Watch) -> None:
        page = watch.next_page
        del self._unsynced[page][watch]
        if not self._unsynced[page]:
            del self._unsynced[page]

    def _reauthorize(self) -> None:
        for stream in list(self.streams):
            stream.guarded(stream.reauthorize)

    def _check(self) -> None:
        self._schedule()
        for stream in list(self.streams):
            stream.guarded(stream.check)
        interval_s = min(CHECK_INTERVAL_S, PROGRESS_S)
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(interval_s, self._check) if self.streams else None

    # Synced watches

    def _schedule(self, _applied_index: int = 0) -> None:
        if not self._is_scheduled and self.revision < self.latest:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._serve_synced)

    def _serve_synced(self) -> None:
        self._is_scheduled = False
        try:
            if self._synced:
                self._serve_page(self._revision + 1)
        except RaftosError as error:
            for stream in list(self.streams):
                stream.close(error)
        for stream in [each for each in self.streams if each.wants_progress]:
            stream.report_progress()
        self._schedule()

    def _serve_page(self, since: int) -> None:
        matches: dict[int, list[_Watch]] = {}
        amounts: dict[int, Wanted] = {}

        def wanted(key: bytes) -> Wanted:
            if (segment := self._synced.segment_of(key)) not in matches:
                found = matches[segment] = self._synced.matching(key)
                if any(each.request.prev_kv for each in found):
                    amounts[segment] = Wanted.WITH_PREVIOUS
                else:
                    amounts[segment] = Wanted.CHANGE if found else Wanted.NOTHING
            return amounts[segment]

        try:
            page = self._read_small(since, wanted)
        except TooLarge:
            page = self._read_small(since, lambda key: wanted(key) and Wanted.NOTHING)
            behind = {watch for found in matches.values() for watch in found}
        else:
            behind = set(self._synced) if page.compacted else set(self._deliver(page, matches))
        self._revision = page.revision
        for watch in behind:
            if watch.stream in self.streams:  # Delivery may have closed it.
                watch.since = max(watch.since, since)
                self._unsync(watch)

    def _deliver(self, page: etcd.Page, matches: dict[int, list[_Watch]]) -> Iterator[_Watch]:
        """Send a page to the watches that it concerns, and yield those whose client is too far behind."""
        positions: defaultdict[int, list[int]] = defaultdict(list)
        for position, change in enumerate(page.changes):
            positions[self._synced.segment_of(change.pair.key)].append(position)
        segments: defaultdict[_Watch, list[int]] = defaultdict(list)
        for segment in positions:
            for watch in matches[segment]:
                segments[watch].append(segment)
        first_revision = self._revision + 1
        alike: defaultdict[object, list[_Watch]] = defaultdict(list)
        for watch, its_segments in segments.items():
            alike[watch.form, max(watch.since, first_revision), *its_segments].append(watch)
        encoded: defaultdict[object, dict[int, bytes]] = defaultdict(dict)
        shared: dict[object, list[bytes]] = {}
        for watches in alike.values():
            watch = watches[0]
            form = watch.stream.sink.encode_event, watch.request.prev_kv
            selection = form, max(watch.since, first_revision), tuple(watch.request.filters), *segments[watch]
            if (own := shared.get(selection)) is None:
                events = encoded[form]
                matched = sorted(at for each in segments[watch] for at in positions[each])
                accepted = [at for at in matched if watch.accepts(page.changes[at])]
                events.update((at, watch.encode(page.changes[at])) for at in accepted if at not in events)
                own = shared[selection] = list(_blocks(events[at] for at in accepted))
            if own and watch.stream.guarded(watch.stream.check_login):
                yield from watches[self._send_alike(watches, page.revision, own) :]

    def _send_alike(self, watches: list[_Watch], revision: int, blocks: list[bytes]) -> int:
        """Send events to watches of one stream while it has room. Return how many of the first got them."""
        step = max(1, SHARED_SEND_BYTES // sum(map(len, blocks))) if len(blocks) == 1 else 1
        now_s = time.monotonic()
        for at in range(0, len(watches), step):
            some = watches[at : at + step]
            sink = some[0].stream.sink
            if sink.is_full:
                return at
            if len(some) == 1:
                some[0].send(revision, blocks)
                continue
            for watch in some:
                watch.sent_s = now_s
            sink.send_to_each(self.header(revision), [each.request.watch_id for each in some], blocks[0])
        return len(watches)

    def _read_small(self, since: int, wanted: Callable[[bytes], Wanted]) -> etcd.Page:
        """Read a page on the event loop. Raises TooLarge, NotReady."""

        def read(db: sqlite3.Connection) -> etcd.Page:
            return wanted_changes(db, since, wanted, max_bytes=MAX_LOOP_BYTES, max_changes=MAX_LOOP_CHANGES)

        self.member.trust.require()
        return self.member.read_now(read)

    # Unsynced watches

    async def _catch_up(self, watch: _Watch) -> None:
        stream = watch.stream
        try:
            while watch.catching_up is not None:
                await stream.sink.drained()
                async with self._history:
                    await asyncio.sleep(0)
                    if not stream.sink.is_full and not await self._send_past_page(watch):
                        return
            stream.report_progress()
        except RaftosError as error:
            stream.close(error)
        except ConnectionResetError:
            stream.close(Unavailable("the client stopped reading"))
        except Exception:  # noqa: BLE001 - the client must learn that its watch has stopped
            _log.exception("internal error while serving an etcd watch")
            stream.close(Fault("etcdserver: a bug in raftos"))

    async def _send_past_page(self, watch: _Watch) -> bool:
        """Send the next page, and sync the watch if it was the last. Return False if the watch has ended."""
        try:
            page = self._read_small(watch.since, watch.wanted)
        except TooLarge:
            page = await self._read_large(watch)
        if page.compacted:
            watch.stream.cancel(watch.request.watch_id, compact_revision=page.compacted)
            return False
        blocks: list[bytes] = []
        for block in _blocks(map(watch.encode, filter(watch.accepts, page.changes))):
            if blocks:  # Never for a small page, so that the watch can sync before the next write.
                await asyncio.sleep(0)
            blocks.append(block)
        watch.stream.check_login()
        equal = islice(self._unsynced[watch.next_page], MAX_SHARING)
        others = [each for each in equal if each is not watch]
        if blocks:
            watch.send(page.revision, blocks)
            del others[self._send_alike(others, page.revision, blocks) :]
        for each in (watch, *others):
            self._advance(each, page.revision)
        return True

    def _advance(self, watch: _Watch, revision: int) -> None:
        """Record that an unsynced watch has its events up to a revision, and sync it if possible."""
        task = watch.catching_up
        assert task is not None
        self._leave_unsynced(watch)
        watch.since = max(watch.since, revision + 1)
        if not self._try_sync(watch):
            self._unsynced[watch.next_page][watch] = None
        elif task is not asyncio.current_task():
            task.cancel()

    async def _read_large(self, watch: _Watch) -> etcd.Page:
        """A revision that is too large to send counts as compacted, so that the client lists again."""
        read = partial(wanted_changes, since=watch.since, wanted=watch.wanted)
        try:
            async with self.member.reads.stream_slots:
                return (await self.member.read_at_once(read))[1]
        except TooLarge:
            return etcd.Page([], self.latest, compacted=self.latest)


class WatchStream:
    """The watches of one client stream. `ended` gets the error that ends it, or None."""

    def __init__(self, hub: WatchHub, sink: Sink, who: Identity) -> None:
        self.sink = sink
        self.ended: asyncio.Future[RaftosError | None] = asyncio.get_running_loop().create_future()
        self.wants_progress = False
        self.on_idle: Callable[[], None] = lambda: None
        """Called when the last watch is cancelled because of a compaction."""
        self._hub = hub
        self._who = who
        self._watches: dict[int, _Watch] = {}
        self._free_ids = (number for number in count() if number not in self._watches)

    def __len__(self) -> int:
        return len(self._watches)

    def authorize(self, request: wire.WatchCreate) -> None:
        """Raises Unauthorized, Denied."""
        self._who = self._hub.member.still_allow(self._who, RANGE, etcd.Range(request.key, request.range_end))

    def create(self, request: wire.WatchCreate, revision: int) -> None:
        """Start an authorized watch. Without a start revision, it gets the changes after `revision`."""
        request.key = request.key or b"\0"  # The lowest possible key.
        filters = {_FILTERS.get(str(each), each) for each in request.filters}
        request.filters = [each for each in _FILTERS.values() if each in filters]
        if request.start_revision < 0:
            self.reject(revision, etcd.IS_COMPACTED)
        elif request.range_end not in {b"", b"\0"} and request.range_end <= request.key:
            self.reject(revision, "mvcc: watcher range is empty")
        elif request.watch_id and request.watch_id in self._watches:
            self.reject(revision, "mvcc: duplicate watch ID provided on the WatchStream")
        elif self._hub.count + _weight(request) > MAX_WATCHES:
            self.reject(revision, f"etcdserver: this member has reached its limit of {MAX_WATCHES} watches")
        elif self in self._hub.streams:
            request.watch_id = request.watch_id or next(self._free_ids)
            since = request.start_revision or revision + 1
            watch = self._watches[request.watch_id] = _Watch(self, request, since, time.monotonic())
            self.respond(request.watch_id, revision, created=True)
            self._hub.add(watch)

    def reject(self, revision: int, reason: str) -> None:
        self.respond(-1, revision, created=True, canceled=True, cancel_reason=reason)

    def cancel(self, watch_id: int, *, compact_revision: int = 0) -> None:
        if (watch := self._watches.pop(watch_id, None)) is None:
            return
        self._hub.remove(watch)
        revision = 0 if compact_revision else self._hub.latest
        self.respond(watch_id, revision, canceled=True, compact_revision=compact_revision)
        if compact_revision and not self._watches:
            self.on_idle()

    def request_progress(self) -> None:
        self.wants_progress = True
        self.report_progress()

    def report_progress(self) -> None:
        """Answer a progress request, once every watch has been sent all its events."""
        hub = self._hub
        if (
            self.wants_progress
            and hub.revision == hub.latest
            and all(map(hub.is_current, self._watches.values()))
        ):
            self.wants_progress = False
            self.respond(-1, hub.revision)

    def respond(self, watch_id: int, revision: int, blocks: Sequence[bytes] = (), **fields: Any) -> None:
        self.sink.send({"header": self._hub.header(revision), "watch_id": watch_id, **fields}, blocks)

    def close(self, error: RaftosError | None = None) -> None:
        self._hub.streams.discard(self)
        while self._watches:
            self._hub.remove(self._watches.popitem()[1])
        if not self.ended.done():
            self.ended.set_result(error)

    def guarded(self, check: Callable[[], None]) -> bool:
        """Run a check, and close the stream if it fails. Return whether the stream is open."""
        try:
            check()
        except RaftosError as error:
            self.close(error)
        return self in self._hub.streams

    def check_login(self) -> None:
        """Raises Unauthorized once the token has expired, or its task has ended."""
        self._hub.member.allow(self._who, RANGE)

    def reauthorize(self) -> None:
        self._who = self._hub.member.still_allow(self._who, RANGE)
        for watch in self._watches.values():
            self._hub.member.allow(self._who, RANGE, etcd.Range(watch.request.key, watch.request.range_end))

    def check(self) -> None:
        self.check_login()
        self.sink.check()
        self.report_progress()
        quiet_since_s = time.monotonic() - PROGRESS_S
        for watch in self._watches.values():
            is_due = watch.request.progress_notify and watch.sent_s < quiet_since_s
            if is_due and self._hub.is_current(watch) and not self.sink.is_full:
                watch.send(self._hub.revision, ())
