"""Chunk repair and scrubbing: fetches the replicas that this member lacks.

| a group is looked through                | from                                  |
|------------------------------------------|---------------------------------------|
| when chunks were stored in it            | where the last look ended             |
| when this member begins to hold it       | its beginning                         |
| at the start, every hour, and on request | its beginning                         |
| when a copy was found damaged or missing | its beginning                         |

Every chunk is read once in two weeks, to see whether it is still right.

Groups of which the fewest holders are alive come first. Copies that are made again go slower than what
clients send; what is new does not. A chunk that nobody has stays lacking, and is retried with
exponential backoff. New chunks of its group are still fetched at once.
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
from raftos.rpc.chunks import MAX_TOGETHER_BYTES
from raftos.state.domains import files, members

PAGE = 400
WORKERS = 2
REST_S = 0.1
"""A group rests this long after a pass, so that a stream of small uploads is fetched in batches."""
FEW = 8
"""With more groups to look through, it is worth asking first which have any chunk."""
FETCHES = 3
"""Chunks that a worker fetches at the same time."""
REPAIR_BYTES_PER_S = 120 * 1024 * 1024
AGAIN_S = 1.0
"""How soon a group that still lacks something is looked through again."""
MAX_AGAIN_S = 60.0
"""The delay doubles up to this while a group makes no progress."""
COMPARE_S = 3600.0
SCRUB_S = 14 * 24 * 3600.0
SCRUB_REST_S = 0.05
PARTS = 256

_log = structlog.get_logger(__name__)


class Position(NamedTuple):
    """The last chunk of a group up to which this disk has everything."""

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
        """By group that this member holds."""
        self._due: dict[int, float] = {}
        """Groups to look through, and from when on."""
        self._backoffs: dict[int, _Backoff] = {}
        self._looks = 0
        self._busy: set[int] = set()
        self._unchecked: set[int] = set()
        """Groups that were due when the placement changed. They count as lacking until their next pass."""
        self._change = asyncio.Event()
        self.lacking: dict[int, int] = {}
        """By group, how many chunks this member is to have and has not; those not looked through count as 1.
        """
        self.sizes: dict[int, int] = {}
        """By group, the bytes of the chunks that this member is to have."""
        self.looked_through: set[int] = set()
        """Groups of which this member has what could be had, as of some moment since it holds them."""
        self.misses_small_chunks = False
        """Whether a small chunk was missing that this disk probably had; the salvage worker resets it."""
        self._lacking_since: float | None = None
        self._tasks: list[asyncio.Task[None]] = []

    def lacking_ms(self) -> int:
        """For how long anything has been lacking."""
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
        """Hold these groups from now on, and no others."""
        for group in self._positions.keys() - held:
            for known in (self._positions, self._due, self._backoffs, self.lacking, self.sizes):
                known.pop(group, None)
            self.looked_through.discard(group)
        self.look_through(list(self._backoffs))  # A member that joined may have brought what is missing.
        for group in self._due:  # Delays `node remove`: that member may have the only copy of a new chunk.
            self._unchecked.add(group)
            self.lacking.setdefault(group, 1)
        self.look_through([group for group in held if group not in self._positions])

    def look_through(self, groups: Collection[int]) -> None:
        """Compare whole groups."""
        for group in groups:
            self._positions[group] = Position()  # Another one than any look has begun at.
            self.lacking.setdefault(group, 1)
            if group in self._backoffs:
                self._backoffs[group] = self._backoffs[group]._replace(retry_s=0.0)
        self.look_at(groups)

    def look_at(self, groups: Collection[int]) -> None:
        """Look for what is new in those groups that this member holds."""
        self._looks += 1
        for group in groups:
            if group in self._positions:
                self._due[group] = 0.0
        self._change.set()

    async def _compare(self) -> None:
        while True:
            await asyncio.sleep(COMPARE_S)
            self.look_through(self.held)

    async def _scrub(self) -> None:
        """Read every chunk now and then: a disk does not say by itself what it has lost."""
        part = random.randrange(PARTS)  # noqa: S311 - so that it gets round, however often this member restarts
        while True:
            await asyncio.sleep(SCRUB_S / PARTS)
            part = (part + 1) % PARTS
            try:
                for name in await self._store.names(part):
                    await self._store.scrub(name)
                    await asyncio.sleep(SCRUB_REST_S)
            except Exception:  # noqa: BLE001 - the next part is as good
                _log.exception("scrubbing files failed")

    async def _work(self) -> None:
        while True:
            group = await self._next()
            self._busy.add(group)
            try:
                await self._catch_up(group)
            except RaftosError as error:
                _log.info("a group of files is looked through again later", group=group, reason=error.message)
                self._again(group)
            except Exception:  # noqa: BLE001 - one group must not keep the others from their copies
                _log.exception("looking through a group of files failed", group=group)
                self._again(group)
            finally:
                asyncio.get_running_loop().call_later(REST_S, self._release, group)

    def _release(self, group: int) -> None:
        self._busy.discard(group)
        if group in self._due:
            self._change.set()

    def _again(self, group: int) -> None:
        if group in self._positions:
            self._due[group] = time.monotonic() + AGAIN_S

    async def _next(self) -> int:
        """The most endangered group that is due."""
        while True:
            now = time.monotonic()
            due = [group for group, from_s in self._due.items() if from_s <= now and group not in self._busy]
            if len(due) > FEW:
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
                async with asyncio.timeout(AGAIN_S if self._due else None):
                    await self._change.wait()

    async def _with_chunks(self, due: Sequence[int]) -> list[int]:
        """Those that have any chunk; nothing is lacking of the others."""
        looks = self._looks
        used = await self._groups.in_use()
        if looks == self._looks:  # Else some of them may have got their first one meanwhile.
            for group in due:
                if group not in used:
                    self._due.pop(group, None)
                    self.lacking.pop(group, None)
                    self._backoffs.pop(group, None)
                    self.looked_through.add(group)
        return [group for group in due if group in used]

    async def _most_endangered(self, due: Sequence[int]) -> int:
        table = await self._groups.table()
        known = await self._groups.ask(members.List())
        alive = {member.id for member in known.items if member.state == "alive"}

        def living(group: int) -> int:
            return sum(holder in alive for holder in table[group].holders) if group in table else 0

        return min(due, key=living)

    async def _catch_up(self, group: int) -> None:
        """Go through a group from where it was left, and fetch what is not here."""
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
            # A look that was asked for meanwhile begins where that one says.
            if not lacking and self._positions.get(group) is begin:
                self._positions[group] = begin = position
            if len(page.items) < PAGE:
                break
        if group not in self._positions:
            return
        self.sizes[group] = size_bytes
        self.looked_through.add(group)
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
            delay_s = min(2 * delay_s, MAX_AGAIN_S) if names == known else AGAIN_S
            retry_s = time.monotonic() + delay_s
        self._backoffs[group] = _Backoff(names, delay_s, retry_s)
        self._due.setdefault(group, retry_s)  # A pass that was requested meanwhile is not delayed.

    async def _fetch(
        self, group: int, chunks: Sequence[files.StoredChunk], deferred: frozenset[bytes], *, is_repair: bool
    ) -> set[bytes]:
        """Fetch the chunks that are not here, except `deferred` ones; returns those still missing."""
        here = await self._store.has([chunk.hash for chunk in chunks])
        wanted = [chunk for chunk in chunks if chunk.hash not in here and chunk.hash not in deferred]
        if wanted and group in self._positions:  # Delays `node remove`: that member may have the only copy.
            self.lacking.setdefault(group, len(wanted))
        small = [chunk for chunk in wanted if chunk.size_bytes < SMALL_BYTES]
        large = [chunk for chunk in wanted if chunk.size_bytes >= SMALL_BYTES]
        if small and is_repair and (self.sizes.get(group) or group not in self.looked_through):
            self.misses_small_chunks = True  # They are not the first chunks of a group that was empty.
        lacking = await self._fetch_small(group, small)
        self.misses_small_chunks |= bool(lacking)
        lacking |= deferred.intersection(chunk.hash for chunk in chunks) - here
        turns = asyncio.Semaphore(FETCHES)

        async def fetch(chunk: files.StoredChunk) -> bool:
            async with turns:
                began = time.monotonic()
                found = await self._fetch_large(group, chunk)
                if is_repair and found:
                    least_s = FETCHES * WORKERS * chunk.size_bytes / REPAIR_BYTES_PER_S
                    await asyncio.sleep(max(0.0, began + least_s - time.monotonic()))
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
        """Fetch short chunks, many at a time; returns those still missing."""
        wanted = {chunk.hash: chunk.size_bytes for chunk in chunks}
        if not wanted:
            return set()
        holders = await self._groups.of(group)
        first = self._peers.ranked([*holders.holders, *holders.former], group)
        for member in dict.fromkeys([*first, *await self._peers.everyone()]):
            left = wanted.copy() if member != self._peers.own_id else {}
            while left:
                # Each is asked for once: a member that lacks the first of them may have the others.
                asked = _together(left)
                try:
                    found = await self._peers.read_small(member, asked)
                except RaftosError:
                    break
                await self._store.keep_small(found)
                for name, _ in found:
                    del wanted[name]
                for name in asked:
                    del left[name]
        return set(wanted)


def _together(wanted: dict[bytes, int]) -> list[bytes]:
    """As many chunks as travel in one answer."""
    found: list[bytes] = []
    size_bytes = 0
    for name, length in wanted.items():
        size_bytes += length
        if size_bytes > MAX_TOGETHER_BYTES or len(found) == files.MAX_CHUNKS:
            break
        found.append(name)
    return found
