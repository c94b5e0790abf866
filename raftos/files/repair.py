"""Chunk repair and scrubbing: fetches the replicas that this member is missing.

| a group is checked                       | starting from                         |
|------------------------------------------|---------------------------------------|
| when chunks were stored in it            | where the last pass ended             |
| when this member becomes its holder      | the beginning                         |
| at startup, every hour, and on request   | the beginning                         |
| when a replica is damaged or missing     | the beginning                         |

Scrubbing reads and verifies every chunk once in two weeks.

Groups with the fewest live holders are repaired first. Re-replication is rate-limited, but fetching new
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

from raftos.chunks.disk import SMALL_BYTES
from raftos.errors import RaftosError
from raftos.files.download import Downloads
from raftos.files.groups import Groups
from raftos.files.peers import Peers
from raftos.files.store import Store
from raftos.rpc.chunks import MAX_BATCH_BYTES
from raftos.state.domains import files, members

PAGE = 400
WORKERS = 2
REST_S = 0.1
"""The pause after a pass over a group, so that a stream of small uploads is fetched in batches."""
PREFILTER_ABOVE = 8
"""When more groups than this are due, the empty ones are first filtered out with a single query."""
FETCHES = 3
"""Chunks that a worker fetches at the same time."""
REPAIR_BYTES_PER_S = 120 * 1024 * 1024
RETRY_S = 1.0
"""The initial delay before a group with missing chunks is checked again."""
MAX_RETRY_S = 60.0
"""The longest retry delay; the delay doubles while a group makes no progress."""
COMPARE_S = 3600.0
SCRUB_S = 14 * 24 * 3600.0
SCRUB_REST_S = 0.05
PARTS = 256

_log = structlog.get_logger(__name__)


class Position(NamedTuple):
    """A cursor in a group's chunk list, up to which this disk has every chunk."""

    revision: int = 0
    name: bytes = b""


BEGINNING = Position()


class _Backoff(NamedTuple):
    """The chunks of a group that could not be fetched, and when to retry them."""

    names: frozenset[bytes] = frozenset()
    delay_s: float = 0.0
    retry_s: float = 0.0


class RepairWorker:
    def __init__(self, store: Store, groups: Groups, peers: Peers, downloads: Downloads) -> None:
        self._store = store
        self._groups = groups
        self._peers = peers
        self._downloads = downloads
        self._positions: dict[int, Position] = {}
        """The cursor of each group that this member holds."""
        self._due: dict[int, float] = {}
        """The groups to check, each with the earliest time for its next pass."""
        self._backoffs: dict[int, _Backoff] = {}
        self._check_requests = 0
        self._busy: set[int] = set()
        self._unchecked: set[int] = set()
        """Groups that were due when the placement changed. They count as lacking until their next pass."""
        self._change = asyncio.Event()
        self.lacking: dict[int, int] = {}
        """The number of chunks missing from this disk, by group. An unchecked group counts as 1."""
        self.sizes: dict[int, int] = {}
        """The total bytes of each group that this member holds."""
        self.checked: set[int] = set()
        """The groups that have had a complete pass since this member became their holder."""
        self.misses_small_chunks = False
        """Whether a small chunk was missing that this disk probably had; the salvage worker resets it."""
        self._lacking_since: float | None = None
        self._tasks: list[asyncio.Task[None]] = []

    def lacking_ms(self) -> int:
        """How long this member has been continuously missing chunks; 0 if it is missing none."""
        if not self.lacking:
            self._lacking_since = None
            return 0
        now = time.monotonic()
        self._lacking_since = self._lacking_since or now
        return int((now - self._lacking_since) * 1000)

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._work(), name="keep files") for _ in range(WORKERS)]
        self._tasks.append(asyncio.create_task(self._compare(), name="compare files"))
        self._tasks.append(asyncio.create_task(self._scrub(), name="scrub files"))

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    @property
    def held(self) -> list[int]:
        """The groups that this member holds."""
        return list(self._positions)

    def hold(self, held: Collection[int]) -> None:
        """Set the groups that this member holds, and schedule a full check of the new ones."""
        for group in self._positions.keys() - held:
            for known in (self._positions, self._due, self._backoffs, self.lacking, self.sizes):
                known.pop(group, None)
            self.checked.discard(group)
        self.check_all(list(self._backoffs))  # A member that joined may have brought what is missing.
        for group in self._due:  # Delays `node remove`: that member may have the only copy of a new chunk.
            self._unchecked.add(group)
            self.lacking.setdefault(group, 1)
        self.check_all([group for group in held if group not in self._positions])

    def check_all(self, groups: Collection[int]) -> None:
        """Schedule a check of these groups from the beginning."""
        for group in groups:
            self._positions[group] = Position()  # A new object, so that a pass in progress sees the reset.
            self.lacking.setdefault(group, 1)
            if group in self._backoffs:
                self._backoffs[group] = self._backoffs[group]._replace(retry_s=0.0)
        self.check_new(groups)

    def check_new(self, groups: Collection[int]) -> None:
        """Schedule a check for new chunks in those of these groups that this member holds."""
        self._check_requests += 1
        for group in groups:
            if group in self._positions:
                self._due[group] = 0.0
        self._change.set()

    async def _compare(self) -> None:
        while True:
            await asyncio.sleep(COMPARE_S)
            self.check_all(self.held)

    async def _scrub(self) -> None:
        """Read and verify every chunk periodically, to detect silent corruption."""
        part = random.randrange(PARTS)  # noqa: S311 - a random start covers all parts despite restarts
        while True:
            await asyncio.sleep(SCRUB_S / PARTS)
            part = (part + 1) % PARTS
            try:
                for name in await self._store.names(part):
                    await self._store.scrub(name)
                    await asyncio.sleep(SCRUB_REST_S)
            except Exception:  # noqa: BLE001 - an error in one part must not stop the scrub
                _log.exception("scrubbing files failed")

    async def _work(self) -> None:
        while True:
            group = await self._next()
            self._busy.add(group)
            try:
                await self._catch_up(group)
            except RaftosError as error:
                _log.info(
                    "repair of a placement group failed; retrying later", group=group, reason=error.message
                )
                self._retry_later(group)
            except Exception:  # noqa: BLE001 - an error in one group must not stop the repair of the others
                _log.exception("repair of a placement group failed unexpectedly", group=group)
                self._retry_later(group)
            finally:
                asyncio.get_running_loop().call_later(REST_S, self._release, group)

    def _release(self, group: int) -> None:
        self._busy.discard(group)
        if group in self._due:
            self._change.set()

    def _retry_later(self, group: int) -> None:
        if group in self._positions:
            self._due[group] = time.monotonic() + RETRY_S

    async def _next(self) -> int:
        """Wait for a group to be due, and return the one with the fewest live holders."""
        while True:
            now = time.monotonic()
            due = [group for group, from_s in self._due.items() if from_s <= now and group not in self._busy]
            if len(due) > PREFILTER_ABOVE:
                due = await self._with_chunks(due)
            if due:
                group = due[0] if len(due) == 1 else await self._most_endangered(due)
                if group not in self._busy and self._due.pop(group, None) is not None:
                    return group
                continue
            if any(group not in self._busy and from_s <= now for group, from_s in self._due.items()):
                continue
            self._change.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(RETRY_S if self._due else None):
                    await self._change.wait()

    async def _with_chunks(self, due: Sequence[int]) -> list[int]:
        """Return the due groups that have chunks, and mark the empty ones as checked."""
        looks = self._check_requests
        used = await self._groups.in_use()
        if looks == self._check_requests:  # Otherwise an empty group may have gained a chunk meanwhile.
            for group in due:
                if group not in used:
                    self._due.pop(group, None)
                    self.lacking.pop(group, None)
                    self._backoffs.pop(group, None)
                    self.checked.add(group)
        return [group for group in due if group in used]

    async def _most_endangered(self, due: Sequence[int]) -> int:
        table = await self._groups.table()
        known = await self._groups.ask(members.List())
        alive = {member.id for member in known.items if member.state == "alive"}

        def living(group: int) -> int:
            return sum(holder in alive for holder in table[group].holders) if group in table else 0

        return min(due, key=living)

    async def _catch_up(self, group: int) -> None:
        """Check a group from its cursor on, and fetch the chunks that are missing from this disk."""
        self._unchecked.discard(group)
        position = begin = self._positions[group]
        backoff = self._backoffs.get(group, _Backoff())
        deferred = backoff.names if time.monotonic() < backoff.retry_s else frozenset()
        lacking: set[bytes] = set()
        size_bytes = 0 if begin == BEGINNING else self.sizes.get(group, 0)
        while True:
            page = await self._groups.ask(files.Chunks(group, position.revision, position.name, PAGE))
            size_bytes += sum(chunk.size_bytes for chunk in page.items)
            missing = await self._fetch(group, page.items, deferred, is_repair=begin == BEGINNING)
            if page.items:
                position = Position(page.items[-1].revision, page.items[-1].hash)
            lacking |= missing
            # Do not advance the cursor if a full check has reset it meanwhile.
            if not lacking and self._positions.get(group) is begin:
                self._positions[group] = begin = position
            if len(page.items) < PAGE:
                break
        if group not in self._positions:
            return
        self.sizes[group] = size_bytes
        self.checked.add(group)
        if lacking:
            self.lacking[group] = len(lacking)
            self._back_off(group, frozenset(lacking), was_retried=not deferred)
            return
        self._backoffs.pop(group, None)
        if self._positions[group] is begin and group not in self._unchecked:
            self.lacking.pop(group, None)

    def _back_off(self, group: int, names: frozenset[bytes], *, was_retried: bool) -> None:
        """Schedule the next attempt, and log only chunks that are newly missing."""
        known, delay_s, retry_s = self._backoffs.get(group, _Backoff())
        if new := names - known:
            _log.warning("chunks could not be fetched", group=group, count=len(new), first=min(new).hex())
        if new or was_retried:
            delay_s = min(2 * delay_s, MAX_RETRY_S) if names == known else RETRY_S
            retry_s = time.monotonic() + delay_s
        self._backoffs[group] = _Backoff(names, delay_s, retry_s)
        self._due.setdefault(group, retry_s)  # A pass that was requested meanwhile is not delayed.

    async def _fetch(
        self, group: int, chunks: Sequence[files.StoredChunk], deferred: frozenset[bytes], *, is_repair: bool
    ) -> set[bytes]:
        """Fetch the chunks that are not here, except `deferred` ones; returns those still missing."""
        stored = await self._store.has([chunk.hash for chunk in chunks])
        missing = [chunk for chunk in chunks if chunk.hash not in stored and chunk.hash not in deferred]
        if missing and group in self._positions:  # Delays `node remove`: that member may have the only copy.
            self.lacking.setdefault(group, len(missing))
        small = [chunk for chunk in missing if chunk.size_bytes < SMALL_BYTES]
        large = [chunk for chunk in missing if chunk.size_bytes >= SMALL_BYTES]
        if small and is_repair and (self.sizes.get(group) or group not in self.checked):
            self.misses_small_chunks = True  # They are not the first chunks of a group that was empty.
        lacking = await self._fetch_small(group, small)
        self.misses_small_chunks |= bool(lacking)
        lacking |= deferred.intersection(chunk.hash for chunk in chunks) - stored
        slots = asyncio.Semaphore(FETCHES)

        async def fetch(chunk: files.StoredChunk) -> bool:
            async with slots:
                began = time.monotonic()
                found = await self._fetch_large(group, chunk)
                if is_repair and found:
                    min_duration_s = FETCHES * WORKERS * chunk.size_bytes / REPAIR_BYTES_PER_S
                    await asyncio.sleep(max(0.0, began + min_duration_s - time.monotonic()))
                return found

        found = await asyncio.gather(*map(fetch, large))
        return lacking | {chunk.hash for chunk, fetched in zip(large, found, strict=True) if not fetched}

    async def _fetch_large(self, group: int, chunk: files.StoredChunk) -> bool:
        if not self._store.has_room_for_repair():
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
        holders = await self._groups.of(group)
        first = self._peers.ranked([*holders.holders, *holders.former], group)
        for member in dict.fromkeys([*first, *await self._peers.everyone()]):
            left = missing.copy() if member != self._peers.own_id else {}
            while left:
                # Request each chunk once per member: one that lacks this batch may have the next.
                batch = _next_batch(left)
                try:
                    found = await self._peers.read_small(member, batch)
                except RaftosError:
                    break
                await self._store.keep_small(found)
                for name, _ in found:
                    del missing[name]
                for name in batch:
                    del left[name]
        return set(missing)


def _next_batch(missing: dict[bytes, int]) -> list[bytes]:
    """The next batch of chunks that fits in one response."""
    found: list[bytes] = []
    size_bytes = 0
    for name, length in missing.items():
        size_bytes += length
        if size_bytes > MAX_BATCH_BYTES or len(found) == files.MAX_CHUNKS:
            break
        found.append(name)
    return found
