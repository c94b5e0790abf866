"""`GET /v1/events`: replays stored events from a revision, then streams new ones.

The life cycle of a watcher:

| state       | receives                                    | leaves the state when                       |
|-------------|---------------------------------------------|---------------------------------------------|
| catching up | pages of stored events, at its own pace     | it reaches the current revision             |
| live        | the events of each apply batch, once saved  | its buffer is full, or this member loses    |
|             |                                             | its leader, stops, or installs a snapshot   |
| ended       | `event: end` with the reason                | the client resumes, at any member           |

**No gaps or duplicates.** A watcher reads its last page and goes live in one iteration of the event loop.
Entries are applied on the same loop, so none can be applied in between.

**Many watchers.** Watchers with the same filter form a group. Each block of events is rendered once for all
groups that request the same, and whose grants show the same part of it. Blocks are delivered in time slices
of a few milliseconds, and a round that takes over a millisecond is followed by a proportional pause. A
thousand watchers therefore cannot starve consensus; they get fewer, larger blocks.

**Slow watchers** block no others: a watcher whose buffer is full is disconnected, and resumes from its last
id.

**Members.** A watcher that asks gets the members' endpoints in its first bookmark, and after each change.

**Logins.** When a login ends, its streams are closed shortly afterwards.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict, deque
from collections.abc import Hashable, Sequence
from contextlib import suppress

import msgspec

from raftos.api.http import codec, sse
from raftos.api.http.connection import Request, chunk
from raftos.api.http.requests import MEMBERS, deadline
from raftos.api.http.responses import Outlet, StreamResponse
from raftos.api.routes.domains import consistency_of
from raftos.common.background import Jobs
from raftos.errors import Compacted, Denied, InvalidInput, LimitReached, NotReady, RaftosError, SlowWatcher
from raftos.member.member import Member
from raftos.member.policy.events import Audience, audience_of, check_watch, covers_watch, narrows_watch
from raftos.member.policy.views import Views
from raftos.rpc.base import Identity
from raftos.state.domains.access.grants import Grants
from raftos.state.events import EventBatch, Page
from raftos.state.machine import Machine
from raftos.state.tally import EVENTS_DROPPED, EVENTS_RESUMED

MAX_WATCHERS = 4_096
MAX_WATCHERS_PER_IDENTITY = 2_048
MAX_BACKLOG_BYTES = 1024 * 1024
"""A live watcher with more unread data than this is disconnected."""
PAGE_BYTES = 256 * 1024
VALUES_BYTES = 16 * 1024
"""Size limit of a page of events whose values are read on the event loop: a few hundred events at most."""
IDLE_S = 2.0
"""A watcher that has received nothing for this long is sent a progress event with the current revision."""
LOST_S = 2.0
"""After this long without a leader, a member ends its watches so that clients move to another member."""
TICK_S = 0.25
SLICE_S = 0.002
SLICE_WATCHERS = 16
PAUSE_FACTOR = 3
"""The pause after sending events to all watchers, as a multiple of the CPU time that the sending took."""
PAUSE_THRESHOLD_S = 0.001
"""If sending events to all watchers takes less than this, no pause follows, to keep latency low."""


class WatchOptions(msgspec.Struct, frozen=True):
    """A watch request: its filter, starting revision and encoding. `stale` allows a leaderless member."""

    wanted: sse.Filter
    since: int | None = None
    stale: bool = False
    gzip: bool = False
    wants_members: bool = False


class Watcher(msgspec.Struct, eq=False):
    """One open event stream. Events up to `position` were sent; `ended` resolves to the reason for
    closing.
    """

    options: WatchOptions
    identity: Identity
    position: int
    outlet: Outlet
    ended: asyncio.Future[RaftosError]

    def send(self, data: bytes) -> None:
        self.outlet.write(chunk(sse.deflate(data) if self.options.gzip else data))

    def end(self, error: RaftosError) -> None:
        """End the stream with this reason, unless it has ended already."""
        if not self.ended.done():
            self.ended.set_result(error)


class WatcherGroup:
    """Up-to-date watchers with the same filter and encoding; events are rendered once for all of them."""

    def __init__(self, wanted: sse.Filter, *, gzip: bool) -> None:
        self.wanted = wanted
        self.gzip = gzip
        self.requested = msgspec.structs.replace(wanted, audience=None)
        self.audience = wanted.audience if isinstance(wanted.audience, Audience) else None
        self.watchers: set[Watcher] = set()
        self.last_sent_at = time.monotonic()


class Streams:
    """Serves all watchers of a member. `max_per_identity` limits concurrent watchers per credential."""

    def __init__(self, member: Member, *, max_per_identity: int = MAX_WATCHERS_PER_IDENTITY) -> None:
        self._member = member
        self._max_per_identity = max_per_identity
        self._watchers: set[Watcher] = set()
        self._identities: Counter[Identity] = Counter()
        self._groups: dict[tuple[sse.Filter, bool], WatcherGroup] = {}
        self._prefix_lengths: set[int] = set()
        """The lengths of all read grants that the live watchers have, or had since the last one left."""
        self._pending: list[EventBatch] = []
        self._deliveries: deque[tuple[Watcher, bytes]] = deque()
        self._round: asyncio.Handle | None = None
        self._worked_s = 0.0
        self._paused_until = 0.0
        self._lost_at: float | None = None
        self._ticker: Jobs | None = None
        self._endpoints = ""
        self._endpoints_index = -1
        """The applied index at which `_endpoints` were read."""
        self._credentials_changed = False
        """Whether users or tokens have changed since the watchers were last authorized."""
        self._refreshed: dict[Identity, Identity] = {}
        """The watchers' identities as of the last change of credentials, which may expire earlier."""
        self.slow_disconnects = 0
        """Number of slow watchers disconnected since startup."""
        member.machine.on_events(self._on_events)
        member.machine.on_replaced(self._on_snapshot_installed)
        member.credentials.on_change(self._on_credentials_changed)

    def __len__(self) -> int:
        return len(self._watchers)

    async def __call__(self, request: Request) -> StreamResponse:
        self._member.allow(request.who, "events")
        options = parse_watch_options(request)
        wanted = options.wanted
        check_watch(request.who.grants, wanted.topics, wanted.prefix, wanted.subject)
        if not covers_watch(request.who.grants, wanted.topics, wanted.subject or wanted.prefix):
            audience = audience_of(request.who, self._member.read_now)
            options = msgspec.structs.replace(
                options, wanted=msgspec.structs.replace(wanted, audience=audience)
            )
        self._admit(request.who)
        if not options.stale:
            until = deadline(request, self._member.config.request_timeout_ms)
            await self._member.consensus.read_barrier(until)
        position = start_of(options, self._member.machine)
        if position < self._member.machine.tallies[EVENTS_RESUMED]:
            dropped = self._member.reads.latest_events(position, 1).dropped
            if dropped > position == options.since:  # A restore has discarded the requested revision.
                raise compacted(position, dropped)
            position = max(position, dropped)  # Counting back stops at the skipped revisions.

        async def run(outlet: Outlet) -> None:
            watcher = Watcher(
                options, request.who, position, outlet, asyncio.get_running_loop().create_future()
            )
            await self._serve(watcher)

        encoding = "Content-Encoding: gzip\r\nVary: Accept-Encoding\r\n" if options.gzip else ""
        return StreamResponse(200, b"", sse.CONTENT_TYPE, encoding, run=run)

    def _on_snapshot_installed(self) -> None:
        """End all live watches after a snapshot install, because they missed the events that it covers."""
        for group in self._groups.values():
            for watcher in group.watchers:
                watcher.end(NotReady("this member installed a snapshot; resume from the last id"))

    def close(self) -> None:
        """End all watches with an error that makes their clients resume on another member."""
        for watcher in self._watchers:
            watcher.end(NotReady("this member is stopping; resume on another one"))

    # Limits on new watchers.

    def _admit(self, identity: Identity) -> None:
        """Raise LimitReached if this member, or this credential, has too many watchers."""
        if len(self._watchers) >= MAX_WATCHERS:
            raise LimitReached(f"this member has {MAX_WATCHERS} watchers; try another member")
        if self._identities[identity] >= self._max_per_identity:
            raise LimitReached(
                f"this credential has {self._max_per_identity} watchers here, which is the limit; share "
                "one, or try another member"
            )

    # Serving one watcher.

    async def _serve(self, watcher: Watcher) -> None:
        """Stream stored and then live events to a watcher, until its stream ends."""
        self._watchers.add(watcher)
        self._identities[watcher.identity] += 1
        self._member.consensus.watching(True)
        if self._ticker is None:
            self._ticker = Jobs()
            self._ticker.every(TICK_S, "watchers", self._tick)
        try:
            if watcher.options.gzip:
                watcher.outlet.write(chunk(sse.GZIP_HEADER))
            try:
                # Access may have changed during the read barrier.
                current = self._member.still_allow(watcher.identity, "events")
                _check_grants(watcher.identity.grants, current.grants, watcher.options.wanted)
                await self._catch_up(watcher)
                error = await watcher.ended
            except RaftosError as reason:
                error = reason
            watcher.send(sse.ending(error, self._member.roster.leader_name()))
        finally:
            self._leave(watcher)

    async def _catch_up(self, watcher: Watcher) -> None:
        """Send a watcher the stored events after its position, and then subscribe it to new ones."""
        member = self._member
        event_filter = watcher.options.wanted
        has_contents = event_filter.values or event_filter.messages
        accepts = event_filter.needs_content if has_contents else None
        latest_bytes = VALUES_BYTES if has_contents else PAGE_BYTES
        more = True
        while more:
            if watcher.position < member.machine.revision:
                more = self._send_page(
                    watcher, await member.reads.past_events(watcher.position, PAGE_BYTES, accepts)
                )
                await watcher.outlet.drained()
            if watcher.ended.done():
                return
            if not more or watcher.position == member.machine.revision:
                # Do not await between this read and `_go_live`, or the watcher could miss events applied
                # meanwhile.
                more = self._send_page(
                    watcher, member.reads.latest_events(watcher.position, latest_bytes, accepts)
                )
        self._go_live(watcher)

    def _send_page(self, watcher: Watcher, page: Page) -> bool:
        """Send a page of stored events, and return whether more follow. Raises Compacted."""
        if page.dropped > watcher.position:
            raise compacted(watcher.position, page.dropped)
        if page.entries:
            data = sse.render(page.entries, watcher.options.wanted)
            if data:
                watcher.send(data)
            watcher.position = page.entries[-1].last_revision
        return page.more

    def _go_live(self, watcher: Watcher) -> None:
        """Subscribe a watcher that has caught up to new events, and send its first bookmark."""
        # Send pending events to the existing watchers before adding the new watcher, which has already read
        # those events from storage.
        self._render()
        self._announce_members()
        self._schedule()
        options = watcher.options
        group = self._groups.setdefault(
            (options.wanted, options.gzip), WatcherGroup(options.wanted, gzip=options.gzip)
        )
        self._prefix_lengths.update(map(len, watcher.identity.grants.read))
        group.watchers.add(watcher)
        self._member.machine.tells_contents |= watcher.options.wanted.values
        watcher.send(self._bookmark(self._endpoints if watcher.options.wants_members else ""))

    def _leave(self, watcher: Watcher) -> None:
        """Remove a watcher, and stop the periodic checks after the last one."""
        self._watchers.discard(watcher)
        self._identities[watcher.identity] -= 1
        if not self._identities[watcher.identity]:
            del self._identities[watcher.identity]
        self._remove_from_group(watcher)
        watcher.end(NotReady("the watcher disconnected"))
        if not self._watchers and self._ticker is not None:
            self._ticker.cancel()
            self._ticker = None
            self._prefix_lengths.clear()
            self._member.consensus.watching(False)

    def _remove_from_group(self, watcher: Watcher) -> None:
        """Unsubscribe a watcher from new events."""
        key = (watcher.options.wanted, watcher.options.gzip)
        group = self._groups.get(key)
        if group is not None:
            group.watchers.discard(watcher)
            if not group.watchers:
                del self._groups[key]
                self._member.machine.tells_contents = any(
                    event_filter.values for event_filter, _ in self._groups
                )

    # Delivering to live watchers.

    def _on_events(self, batches: Sequence[EventBatch]) -> None:
        if self._groups:
            self._pending += batches
            self._schedule()

    def _schedule(self) -> None:
        """Schedule the next time slice of deliveries, if anything is waiting."""
        if self._round is None and (self._pending or self._deliveries):
            self._round = asyncio.get_running_loop().call_at(self._paused_until, self._deliver_slice)

    def _render(self) -> None:
        """Serialize the pending events once per filter, and queue the output for that filter's watchers."""
        if self._credentials_changed:
            self._check_access()
        batches, self._pending = self._pending, []
        if not batches:
            return
        try:
            alike = self._alike_for(batches)
            batches = self._with_stored_contents(batches, [groups[0].wanted for groups in alike])
        except RaftosError as error:
            for watcher in self._watchers:
                watcher.end(error)
            return
        for groups in alike:
            try:
                data = sse.render(batches, groups[0].wanted)
            except RaftosError as error:
                for group in groups:
                    for watcher in group.watchers:
                        watcher.end(error)
                continue
            if data:
                self._enqueue(groups, data)

    def _alike_for(self, batches: list[EventBatch]) -> list[list[WatcherGroup]]:
        """Collect the groups that get the same bytes, without the unconcerned ones. Raises NotReady."""
        if len(self._groups) == 1:
            return [list(self._groups.values())]
        events = sse.events_of(batches)
        subjects = sse.Subjects(events)
        concerned = [group for group in self._groups.values() if subjects.may_match(group.wanted)]
        if not any(group.audience for group in concerned):
            return [[group] for group in concerned]
        views = Views(events, self._prefix_lengths, self._member.read_now)
        alike: defaultdict[Hashable, list[WatcherGroup]] = defaultdict(list)
        for group in concerned:
            view = None if group.audience is None else views.of(group.audience)
            alike[group.requested, group.gzip, view].append(group)
        return list(alike.values())

    def _with_stored_contents(self, batches: list[EventBatch], filters: list[sse.Filter]) -> list[EventBatch]:
        """Read the messages and lock holders that the filters need, once for all. Raises NotReady.

        A message comes from the state and not from its command, so that a redaction has already taken effect.
        """
        has_posts = any(sse.POSTED.encode() in batch.body for batch in batches)
        needy = [
            event_filter
            for event_filter in filters
            if (event_filter.messages and has_posts) or (event_filter.values and event_filter.names_lock_keys)
        ]
        if not needy:
            return batches
        return self._member.reads.complete_contents(
            batches, lambda event: any(event_filter.needs_content(event) for event_filter in needy)
        )

    def _enqueue(self, groups: Sequence[WatcherGroup], data: bytes) -> None:
        """Queue one rendered block for every watcher of groups with the same encoding."""
        now = time.monotonic()
        block = chunk(sse.deflate(data) if groups[0].gzip else data)
        for group in groups:
            group.last_sent_at = now
            self._deliveries += [(watcher, block) for watcher in group.watchers]

    def _deliver_slice(self) -> None:
        """Send queued event data to watchers for one time slice.

        New events are rendered only once the queue is empty.
        """
        loop = asyncio.get_running_loop()
        self._round = None
        began_cpu_s = time.thread_time()
        began = loop.time() if self._deliveries else self._begin_round()
        while self._deliveries and loop.time() < began + SLICE_S:
            for _ in range(min(SLICE_WATCHERS, len(self._deliveries))):
                self._deliver(*self._deliveries.popleft())
        now = loop.time()
        self._worked_s += time.thread_time() - began_cpu_s  # Waiting for a CPU must not lengthen the pause.
        is_due = not self._deliveries and self._worked_s > PAUSE_THRESHOLD_S
        self._paused_until = now + PAUSE_FACTOR * self._worked_s if is_due else now
        self._schedule()

    def _begin_round(self) -> float:
        """Render the pending events for a new round of deliveries, and return its start time."""
        began = asyncio.get_running_loop().time()
        self._worked_s = 0.0
        self._render()
        return began

    def _deliver(self, watcher: Watcher, block: bytes) -> None:
        """Write a block to a watcher, or disconnect the watcher if it has left too much unread."""
        if watcher.ended.done():
            return
        # Check the backlog before adding the new block, because one large value alone can exceed the limit.
        if watcher.outlet.backlog_bytes <= MAX_BACKLOG_BYTES:
            watcher.outlet.write(block)
        else:
            self.slow_disconnects += 1
            self._remove_from_group(watcher)
            watcher.end(
                SlowWatcher(
                    f"this watcher left {MAX_BACKLOG_BYTES} bytes unread; read faster, or watch less, and "
                    "resume from the last id"
                )
            )

    def _tick(self) -> None:
        """Run the periodic checks of the leader and of access, and send bookmarks to idle watchers."""
        now = time.monotonic()
        self._check_leader(now)
        self._check_access()
        self._render()  # Send pending events before any progress event that covers them.
        self._announce_members()
        for group in self._groups.values():
            if group.last_sent_at <= now - IDLE_S:
                self._enqueue([group], self._bookmark())
        self._schedule()

    def _announce_members(self) -> None:
        """Queue a bookmark with the members' endpoints if they have changed. No event may be pending."""
        if self._endpoints_index == self._member.machine.applied_index:
            return
        self._endpoints_index = self._member.machine.applied_index
        endpoints = " ".join(self._member.roster.endpoints())
        if endpoints == self._endpoints:
            return
        self._endpoints = endpoints
        data = self._bookmark(endpoints)
        for (_, gzip), group in self._groups.items():
            block = chunk(sse.deflate(data) if gzip else data)
            self._deliveries += [
                (watcher, block) for watcher in group.watchers if watcher.options.wants_members
            ]

    def _check_leader(self, now: float) -> None:
        """End all watches if this member is lost; if it stays cut off, end those that are not stale."""
        reason = self._member.cut_off_reason()
        if self._member.lost is not None:
            for watcher in self._watchers:
                watcher.end(NotReady(self._member.lost))
        if reason is None:
            self._lost_at = None
        elif self._lost_at is None:
            self._lost_at = now
        elif now - self._lost_at >= LOST_S:
            for watcher in self._watchers:
                if not watcher.options.stale:
                    watcher.end(NotReady(reason))

    def _on_credentials_changed(self) -> None:
        self._credentials_changed = True

    def _check_access(self) -> None:
        """End the streams of logins that have expired, were revoked, or are no longer allowed to watch."""
        has_changed, self._credentials_changed = self._credentials_changed, False
        if has_changed:
            self._refreshed.clear()
        rejected: dict[Identity, RaftosError] = {}
        for identity in self._identities:
            try:
                if has_changed:
                    self._refreshed[identity] = self._member.still_allow(identity, "events")
                else:
                    self._member.allow(self._refreshed.get(identity, identity), "events")
            except RaftosError as error:
                rejected[identity] = error
        for watcher in self._watchers if rejected else ():
            if watcher.identity in rejected:
                watcher.end(rejected[watcher.identity])
        if has_changed:
            self._end_outdated()

    def _end_outdated(self) -> None:
        """End the streams whose events are filtered by grants that have changed."""
        alike: defaultdict[tuple[Grants, Grants, sse.Filter], list[Watcher]] = defaultdict(list)
        for watcher in self._watchers:
            current = self._refreshed.get(watcher.identity, watcher.identity)
            if current.grants != watcher.identity.grants:
                alike[watcher.identity.grants, current.grants, watcher.options.wanted].append(watcher)
        for (old, new, wanted), watchers in alike.items():
            try:
                _check_grants(old, new, wanted)
            except RaftosError as error:
                for watcher in watchers:
                    watcher.end(error)

    def _bookmark(self, endpoints: str = "") -> bytes:
        member = self._member
        return sse.bookmark(member.machine.revision, member.config.name, member.reads.age_ms(), endpoints)


def _check_grants(old: Grants, new: Grants, wanted: sse.Filter) -> None:
    """Check that a watcher's read grants are unchanged.

    Raises Denied if it lost access to something that it watches. Any other change raises NotReady, so that
    the client resumes the watch with its new grants.
    """
    if new.reads_all_of(old) and old.reads_all_of(new):
        return
    if narrows_watch(old, new, wanted.topics, wanted.prefix, wanted.subject):
        raise Denied("a grant of this login was removed; watch again to use the remaining grants")
    raise NotReady("the grants of this login have changed; resume from the last id")


def parse_watch_options(request: Request) -> WatchOptions:
    """Parse the parameters of a watch request. Raises InvalidInput."""
    fields = codec.parameters(request.query)
    stale = consistency_of(fields.pop("consistency", "linearizable")) == "stale"
    since = fields.pop("since", request.header(b"last-event-id"))
    topics = fields.pop("topic", None)
    prefix = fields.pop("prefix", "")
    subject = fields.pop("subject", None)
    values = _flag(fields, "values")
    messages = _flag(fields, "messages") or values
    if fields:
        raise InvalidInput(
            f"unknown parameter {next(iter(fields))!r}; valid parameters are since, topic, prefix, subject, "
            "values, messages, consistency"
        )
    event_types = None if topics is None else sse.topics_of(topics)
    has_messages = messages and (event_types is None or sse.POSTED in event_types)
    return WatchOptions(
        sse.Filter(event_types, prefix, subject, values, messages=has_messages),
        None if since is None else _revision(since),
        stale,
        # Do not gzip streams with values: compressing a large value would block the event loop.
        not messages and "gzip" in (request.header(b"accept-encoding") or ""),
        MEMBERS in request.headers,
    )


def _flag(fields: dict[str, str], name: str) -> bool:
    """Remove a boolean parameter from `fields`, and return its value. Raises InvalidInput."""
    text = fields.pop(name, "false")
    if text not in {"true", "false"}:
        raise InvalidInput(f"`{name}` is {text!r}; use true, or omit it")
    return text == "true"


def _revision(text: str) -> int:
    with suppress(ValueError):
        if len(text) <= 17:
            return int(text)
    raise InvalidInput(f"{text!r} is not a revision; write a whole number, -20 for the last twenty")


def start_of(options: WatchOptions, machine: Machine) -> int:
    """Return the revision after which the watch starts. Raises InvalidInput, Compacted."""
    newest = machine.revision
    dropped = machine.tallies[EVENTS_DROPPED]
    if options.since is None:
        return newest
    if options.since < 0:
        return max(newest + options.since, dropped)
    if options.since > newest:
        raise InvalidInput(f"revision {options.since} is in the future: the newest is {newest}")
    if options.since < dropped:
        raise compacted(options.since, dropped)
    return options.since


def compacted(since: int, dropped: int) -> Compacted:
    """Build the error for a watch that starts before the oldest retained revision."""
    return Compacted(
        f"the events after revision {since} were compacted; read the state again, or resume from {dropped}, "
        "the next available revision",
        oldest_revision=dropped,
    )
