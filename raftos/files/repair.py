"""Chunk repair and scrubbing: fetches the replicas that this member is missing.

| a group is checked                       | starting from                         |
|------------------------------------------|---------------------------------------|
| when chunks were stored in it            | where the last pass ended             |
| when it is assigned to this member       | the beginning                         |
| at startup, every hour, and on request   | the beginning                         |
| when a replica is damaged or missing     | the beginning                         |

A group is **unchecked** from the event that puts its replica in doubt until it has all chunks that are
available and fit on either tier. New chunks and the hourly recheck put none in doubt, unless the recheck
finds a loss. A group whose chunks are unavailable or do not fit is **failed**, and a new store waits for that
too, unless they are proved lost. So is a group with a chunk that was stored `OVERDUE_S` ago, and still awaits
its check.

Scrubbing reads and verifies every chunk once in two weeks.

Groups with the fewest live replica nodes are repaired first. Re-replication is rate-limited, but fetching new
chunks is not. A chunk that no member has is retried with exponential backoff, without delaying the new chunks
of its group.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import NamedTuple

import structlog

from raftos.chunks.content import Full
from raftos.chunks.disk import SMALL_BYTES
from raftos.common.background import Jobs
from raftos.errors import RaftosError
from raftos.files.backlog import Backlog
from raftos.files.download import Downloads
from raftos.files.groups import Groups
from raftos.files.lost import LostChunks
from raftos.files.peers import Peers
from raftos.files.store import Store
from raftos.rpc.chunks import MAX_BATCH_BYTES
from raftos.state.domains import files, members

PAGE = 400
"""The most chunks in one query of a placement group's list, or in one search on another member."""
WORKERS = 2
"""Placement groups that are checked concurrently."""
REST_S = 0.1
"""The pause after checking a placement group, so that a stream of small uploads is fetched in batches."""
PREFILTER_ABOVE = 8
"""When more placement groups than this await a check, one query first filters out the empty ones."""
FETCHES = 3
"""Chunks that a worker fetches at the same time."""
REPAIR_BYTES_PER_S = 120 * 1024 * 1024
"""The limit on re-replication of large chunks, which shares the disk and the network with clients."""
RETRY_S = 1.0
"""The initial delay before a placement group with missing chunks is checked again."""
MAX_RETRY_S = 60.0
"""The longest delay between repair attempts; it doubles while a placement group makes no progress."""
ROOM_RETRY_S = 4.0
"""The longest delay while the cold tier makes room."""
OVERDUE_S = 10.0
"""A chunk that is missing or still queued this long after it was stored counts as a failed replica."""
URGENT_S = 2.0
"""A new chunk that has been queued for this long goes first, so that a recheck does not make it overdue."""
RECHECK_S = 3600.0
"""The interval of the routine recheck, which finds chunks that disappeared unnoticed."""
SCRUB_S = 14 * 24 * 3600.0
"""The time in which scrubbing covers the whole disk."""
SCRUB_REST_S = 0.05
"""The pause after each scrubbed chunk, which leaves the disk to clients."""
PARTS = 256
"""The disk is scrubbed in parts, by the first byte of a chunk's hash."""

_log = structlog.get_logger(__name__)


class Position(NamedTuple):
    """A cursor in a placement group's chunk list, up to which this disk has every chunk."""

    revision: int = 0
    name: bytes = b""


BEGINNING = Position()


class _Backoff(NamedTuple):
    """The chunks of a placement group that could not be fetched, and when to retry them."""

    names: frozenset[bytes] = frozenset()
    delay_s: float = 0.0
    retry_s: float = 0.0


class _Missing(NamedTuple):
    """The chunks that were found missing in a placement group."""

    chunks: int
    since_s: float


class _Search(NamedTuple):
    """The result of searching the members for missing chunks."""

    is_lost: bool = False
    """Every live member responded, and has none of the chunks."""
    is_proved: bool = False
    """Also, no member was down and no cold disk was offline."""


class RepairWorker:
    def __init__(self, store: Store, groups: Groups, peers: Peers, downloads: Downloads) -> None:
        self.lost = LostChunks(groups)
        self._store = store
        self._groups = groups
        self._peers = peers
        self._downloads = downloads
        self._positions: dict[int, Position] = {}
        """For each placement group assigned to this member, how far its chunk list has been checked."""
        self._due: dict[int, float] = {}
        """The placement groups to check for missing chunks, each with the earliest time of its next check."""
        self._backlog = Backlog()
        self._backoffs: dict[int, _Backoff] = {}
        self._check_requests = 0
        self._busy: set[int] = set()
        self.unchecked: dict[int, int] = {}
        """The unchecked placement groups, each with the number of the request that a pass must follow."""
        self._rechecked: dict[int, Position] = {}
        """How far each placement group was complete when the last routine recheck began."""
        self._change = asyncio.Event()
        self._missing: dict[int, _Missing] = {}
        self._refilling_since_s: float | None = None
        self.sizes: dict[int, int] = {}
        """The total bytes of each placement group assigned to this member."""
        self.misses_small_chunks = False
        """Whether this disk seems to have lost a small chunk. The SQLite salvage worker resets it."""
        self._scrubbed = random.randrange(PARTS)  # noqa: S311 - covers the whole disk despite restarts
        self._jobs = Jobs()

    @property
    def missing_counts(self) -> dict[int, int]:
        """The number of chunks missing from this disk, by placement group; 1 if they are not counted yet."""
        counts = {group: missing.chunks for group, missing in self._missing.items()}
        uncounted = [*self.unchecked, *self._backlog.older_than(OVERDUE_S)]
        return dict.fromkeys(uncounted, 1) | counts

    @property
    def failed(self) -> list[int]:
        """The placement groups with chunks that are overdue or could not be fetched, unless expendable."""
        due_s = time.monotonic() - OVERDUE_S
        overdue = {group for group, missing in self._missing.items() if missing.since_s < due_s}
        expendable = {
            group
            for group, backoff in self._backoffs.items()
            if self.lost.are_expendable(group, backoff.names)
        }
        found_missing = overdue.union(self._backoffs) - expendable
        return sorted(found_missing.union(self._backlog.older_than(OVERDUE_S)))

    @property
    def proved_lost(self) -> list[int]:
        """The placement groups that are missing only chunks that no member has."""
        overdue = self._backlog.older_than(OVERDUE_S)
        return [
            group
            for group, backoff in self._backoffs.items()
            if group not in overdue and self.lost.are_proved(group, backoff.names)
        ]

    def missing_for_ms(self) -> int:
        """How long the oldest chunk that is missing or overdue, or a refill, has been waiting."""
        if not self.unchecked:
            self._refilling_since_s = None
        now_s = time.monotonic()
        times_s = [missing.since_s for missing in self._missing.values()]
        times_s.extend(self._backlog.older_than(OVERDUE_S).values())
        times_s.append(self._refilling_since_s or now_s)
        return int((now_s - min(times_s)) * 1000)

    def start(self) -> None:
        for _ in range(WORKERS):
            self._jobs.every(0, "chunk repair", self._work)
        self._jobs.every(RECHECK_S, "replica check", self.recheck)
        self._jobs.every(SCRUB_S / PARTS, "scrub", self._scrub)
        self._jobs.start("lost chunks", self.lost.review, wake=self.lost.noticed)

    async def stop(self) -> None:
        await self._jobs.stop()

    @property
    def assigned(self) -> list[int]:
        """The placement groups assigned to this member."""
        return list(self._positions)

    def assign(self, assigned: Collection[int]) -> None:
        """Set the placement groups assigned to this member, and schedule a full check of the new ones."""
        for group in self._positions.keys() - assigned:
            del self._positions[group]
            self._clear(group)
            self.sizes.pop(group, None)
        # Retry failed fetches now: a newly joined member may have the missing chunks.
        self.check_all(list(self._backoffs))
        # Report unchecked placement groups as incomplete, so that `node remove` waits: the member being
        # removed may have the only copy of a new chunk.
        self.mark_unchecked({*self._due, *self._busy})
        self.check_all([group for group in assigned if group not in self._positions])

    def check_all(self, groups: Collection[int]) -> None:
        """Mark these placement groups as unchecked until every chunk of them has been checked."""
        self._rewind(groups)
        self.mark_unchecked(groups)

    def recheck(self) -> None:
        """Check every chunk, as a routine that changes no report while the replicas are intact."""
        self._rechecked = dict(self._positions)
        self._rewind(self.assigned)
        self.check_new(self.assigned)

    def _rewind(self, groups: Collection[int]) -> None:
        """Make the next check of these placement groups start at the beginning, without a backoff."""
        for group in groups:
            # Use a new cursor object, so that a check in progress notices the reset.
            self._positions[group] = Position()
            if group in self._backoffs:
                self._backoffs[group] = self._backoffs[group]._replace(retry_s=0.0)

    def mark_unchecked(self, groups: Collection[int]) -> None:
        """Mark these placement groups as unchecked until their new chunks have been checked."""
        self.check_new(groups)
        self.unchecked.update({group: self._check_requests for group in groups if group in self._positions})

    def note_stored(self, groups: Collection[int]) -> None:
        """Schedule a check of the chunks that were just stored, which is overdue after `OVERDUE_S`."""
        self._backlog.add(group for group in groups if group in self._positions)
        self.check_new(groups)

    def check_new(self, groups: Collection[int]) -> None:
        """Schedule a check for new chunks in these placement groups, if they are assigned to this member."""
        self._check_requests += 1
        for group in groups:
            if group in self._positions:
                self._due[group] = 0.0
        self._change.set()

    async def _scrub(self) -> None:
        """Read and verify the chunks of the next part of the disk, to detect silent corruption."""
        self._scrubbed = (self._scrubbed + 1) % PARTS
        for name in await self._store.names(self._scrubbed):
            await self._store.scrub(name)
            await asyncio.sleep(SCRUB_REST_S)

    async def _work(self) -> None:
        """Check the next placement group that is due, and keep it busy for `REST_S` afterwards."""
        group = await self._next()
        self._busy.add(group)
        try:
            await self._catch_up(group)
        except Exception as error:
            self._retry_later(group)
            if not isinstance(error, RaftosError):
                raise
            _log.info("repair of a placement group failed; retrying later", group=group, reason=error.message)
        finally:
            asyncio.get_running_loop().call_later(REST_S, self._release, group)

    def _release(self, group: int) -> None:
        """Let workers check a placement group again."""
        self._busy.discard(group)
        if group in self._due:
            self._change.set()

    def _retry_later(self, group: int) -> None:
        if group in self._positions:
            self._due[group] = time.monotonic() + RETRY_S

    async def _next(self) -> int:
        """Wait until a placement group needs a check; return the one with the fewest live replica nodes."""
        while True:
            now_s = time.monotonic()
            due = [group for group, due_s in self._due.items() if due_s <= now_s and group not in self._busy]
            if len(due) > PREFILTER_ABOVE:
                due = await self._with_chunks(due)
            if due:
                group = due[0] if len(due) == 1 else await self._most_endangered(due)
                # During the queries, another worker may have taken the group.
                if group not in self._busy and group in self._due:
                    del self._due[group]
                    return group
                continue
            # A check may have been requested during the query, and clearing the event would lose it.
            if any(group not in self._busy and due_s <= now_s for group, due_s in self._due.items()):
                continue
            self._change.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(RETRY_S if self._due else None):
                    await self._change.wait()

    async def _with_chunks(self, due: Sequence[int]) -> list[int]:
        """Return the placement groups in `due` that have chunks, and record the empty ones as checked."""
        requests_before = self._check_requests
        used = await self._groups.in_use()
        # Trust the query only if no check was requested while it ran: an empty group may have gained a chunk.
        if requests_before == self._check_requests:
            for group in due:
                if group not in used and group in self._positions:
                    self._clear(group)
                    self.sizes[group] = 0
        return [group for group in due if group in used]

    async def _most_endangered(self, due: Sequence[int]) -> int:
        """The placement group with the fewest live replica nodes; among equals, an urgent one."""
        table = await self._groups.table()
        membership = await self._groups.ask(members.List())
        alive = {member.id for member in membership.items if member.state == "alive"}

        def live_replicas(group: int) -> int:
            if group not in table:
                return 0
            return sum(member_id in alive for member_id in table[group].holders)

        urgent = self._backlog.older_than(URGENT_S)
        return min(due, key=lambda group: (live_replicas(group), group not in urgent))

    async def _catch_up(self, group: int) -> None:
        """Check a placement group from where its last check ended, and fetch chunks missing locally."""
        self._backlog.begin_check(group)
        request = self.unchecked.get(group)
        backoff = self._backoffs.get(group, _Backoff())
        deferred = backoff.names if time.monotonic() < backoff.retry_s else frozenset()
        missing, size_bytes = await self._fetch_from_cursor(group, deferred)
        # During a backoff, search again only if the group is unchecked.
        is_searched = bool(missing) and (request is not None or not deferred)
        search = await self._search(list(missing)) if is_searched else _Search()
        may_arrive = is_searched and not search.is_lost and await self._may_fit()
        max_delay_s = MAX_RETRY_S
        if may_arrive and await self._store.is_making_room():
            max_delay_s = ROOM_RETRY_S
        is_settled = request is not None and not may_arrive
        if group not in self._positions:
            return
        self._backlog.finish_check(group)
        self.sizes[group] = size_bytes
        # A request that arrived during this pass needs another pass.
        if is_settled and self.unchecked.get(group) == request:
            self.unchecked.pop(group, None)
        if search.is_lost:
            self.lost.record(group, frozenset(missing), is_proved=search.is_proved)
        elif is_searched or not missing:
            self.lost.discard(group)
        if missing:
            self._note_missing(group, len(missing))
            self._back_off(group, frozenset(missing), max_delay_s, was_retried=not deferred)
            return
        self._backoffs.pop(group, None)
        self._missing.pop(group, None)

    async def _fetch_from_cursor(self, group: int, deferred: frozenset[bytes]) -> tuple[set[bytes], int]:
        """Fetch the chunks after a placement group's cursor, and advance it while none is missing.

        Returns the chunks that are still missing, and the group's size in bytes.
        """
        cursor = self._positions[group]
        position = cursor
        missing: set[bytes] = set()
        size_bytes = 0 if cursor == BEGINNING else self.sizes.get(group, 0)
        while True:
            page = await self._groups.ask(files.Chunks(group, position.revision, position.name, PAGE))
            size_bytes += sum(chunk.size_bytes for chunk in page.items)
            missing |= await self._fetch(group, page.items, deferred, is_repair=cursor == BEGINNING)
            if page.items:
                position = Position(page.items[-1].revision, page.items[-1].hash)
            # Do not advance the cursor if a full check has reset it meanwhile.
            if not missing and self._positions.get(group) is cursor:
                cursor = position
                self._positions[group] = cursor
            if len(page.items) < PAGE:
                return missing, size_bytes

    async def _may_fit(self) -> bool:
        """Whether another chunk fits, now or once the cold tier has taken some."""
        # In this order, because the last demotion may end between the two.
        return await self._store.is_making_room() or self._store.has_room_for_repair()

    async def _search(self, names: Sequence[bytes]) -> _Search:
        """Search the live members for these chunks, to find out whether they are lost."""
        all_members = (await self._groups.ask(members.List())).items
        alive = [member.id for member in all_members if member.state == "alive"]
        is_proved = len(alive) == len(all_members)
        for member_id in alive:
            for start in range(0, len(names), PAGE):
                try:
                    response = await self._peers.search(member_id, names[start : start + PAGE])
                except RaftosError:
                    return _Search()
                if response.hashes:
                    return _Search()
                if response.hides_chunks:
                    is_proved = False
        return _Search(is_lost=True, is_proved=is_proved)

    def _note_missing(self, group: int, chunks: int) -> None:
        """Record how many chunks a placement group is missing, and keep the time of the first."""
        now_s = time.monotonic()
        previous = self._missing.get(group)
        since_s = now_s if previous is None else previous.since_s
        self._missing[group] = _Missing(chunks, since_s)
        if group in self.unchecked and self._refilling_since_s is None:
            self._refilling_since_s = now_s

    def _clear(self, group: int) -> None:
        """Drop a placement group's pending checks, and what is recorded about its missing chunks."""
        for by_group in (self._due, self._backoffs, self._missing, self.unchecked):
            by_group.pop(group, None)
        self._backlog.discard(group)
        self.lost.discard(group)

    def _back_off(
        self, group: int, names: frozenset[bytes], max_delay_s: float, *, was_retried: bool
    ) -> None:
        """Schedule a retry of the chunks that could not be fetched, and log only the newly missing ones."""
        previous_names, delay_s, retry_s = self._backoffs.get(group, _Backoff())
        new_names = names - previous_names
        if new_names:
            _log.warning(
                "chunks could not be fetched", group=group, count=len(new_names), first=min(new_names).hex()
            )
        if new_names or was_retried:
            delay_s = min(2 * delay_s, max_delay_s) if names == previous_names else RETRY_S
            retry_s = time.monotonic() + delay_s
        self._backoffs[group] = _Backoff(names, delay_s, retry_s)
        # `setdefault`, so that the backoff does not delay a check that was requested meanwhile.
        self._due.setdefault(group, retry_s)

    async def _fetch(
        self, group: int, chunks: Sequence[files.StoredChunk], deferred: frozenset[bytes], *, is_repair: bool
    ) -> set[bytes]:
        """Fetch the chunks that are not here, except `deferred` ones; returns those still missing."""
        stored = await self._store.has([chunk.hash for chunk in chunks])
        missing = [chunk for chunk in chunks if chunk.hash not in stored and chunk.hash not in deferred]
        if missing and group in self._positions:
            first_missing = Position(missing[0].revision, missing[0].hash)
            if first_missing <= self._rechecked.get(group, BEGINNING):
                # This disk has lost a chunk, so the groups that await their recheck may have lost some too.
                self._rechecked.clear()
                self.mark_unchecked([group, *self._due])
            self._note_missing(group, len(missing))
        small = [chunk for chunk in missing if chunk.size_bytes < SMALL_BYTES]
        large = [chunk for chunk in missing if chunk.size_bytes >= SMALL_BYTES]
        if small and is_repair and self.sizes.get(group) != 0:
            # The placement group was not known to be empty, so this disk probably had these chunks and lost
            # them.
            self.misses_small_chunks = True
        still_missing = await self._fetch_small(group, small)
        if still_missing:
            self.misses_small_chunks = True
        still_missing |= deferred.intersection(chunk.hash for chunk in chunks) - stored
        slots = asyncio.Semaphore(FETCHES)

        async def fetch(chunk: files.StoredChunk) -> bool:
            async with slots:
                began_s = time.monotonic()
                is_fetched = await self._fetch_large(group, chunk)
                if is_repair and is_fetched:
                    # Each concurrent fetch gets an equal share of the rate limit.
                    min_duration_s = FETCHES * WORKERS * chunk.size_bytes / REPAIR_BYTES_PER_S
                    await asyncio.sleep(max(0.0, began_s + min_duration_s - time.monotonic()))
                return is_fetched

        results = await asyncio.gather(*map(fetch, large))
        still_missing.update(chunk.hash for chunk, fetched in zip(large, results, strict=True) if not fetched)
        return still_missing

    async def _fetch_large(self, group: int, chunk: files.StoredChunk) -> bool:
        """Fetch and store one large chunk, and return whether that succeeded."""
        if not self._store.has_room_for_repair(chunk.size_bytes):
            return False
        async with self._store.from_members.buffer() as buffer:
            try:
                content = await self._downloads.read(group, chunk.hash, buffer, is_repair=True)
                if not isinstance(content, memoryview):
                    buffer[: len(content)] = content
                await self._store.keep(chunk.hash, buffer, len(content), is_verified=True)
            except RaftosError as error:
                _log.debug("a chunk is lacking", chunk=chunk.hash.hex(), reason=error.message)
                return False
            return True

    async def _fetch_small(self, group: int, chunks: Sequence[files.StoredChunk]) -> set[bytes]:
        """Fetch small chunks in batches, and return those still missing."""
        missing = {chunk.hash: chunk.size_bytes for chunk in chunks}
        if not missing:
            return set()
        placement = await self._groups.of(group)
        preferred = self._peers.ranked([*placement.holders, *placement.former], group)
        for member in dict.fromkeys([*preferred, *await self._peers.everyone()]):
            if member == self._peers.own_id:
                continue
            unrequested = missing.copy()
            while unrequested:
                # Request each chunk once per member: a member that lacks this batch may still have the next.
                batch = _next_batch(unrequested)
                try:
                    received = await self._peers.read_small(member, batch)
                except RaftosError:
                    break
                try:
                    await self._store.keep_small(received)
                except Full:
                    return set(missing)
                for name, _ in received:
                    del missing[name]
                for name in batch:
                    del unrequested[name]
        return set(missing)


def _next_batch(missing: dict[bytes, int]) -> list[bytes]:
    """The next batch of chunks that fits in one response."""
    batch: list[bytes] = []
    size_bytes = 0
    for name, length in missing.items():
        size_bytes += length
        if size_bytes > MAX_BATCH_BYTES or len(batch) == files.MAX_CHUNKS:
            break
        batch.append(name)
    return batch
