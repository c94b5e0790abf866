"""The chunks of this member, for its event loop: what the disk does, on threads.

**Leaving.** Chunks that may be deleted are noted as leaving first. Until it is decided, whoever asks for one
is told that it is not here, and whoever brings one waits. An upload claims its chunks before it asks or
brings, and the decision asks the cluster after the note: so either the cluster knows of the claim, and the
chunk stays, or the upload comes too late to count on the copy that goes.

**Memory.** Content travels in buffers that are used again. What comes from clients, comes from members, goes
to readers and goes to members has some of its own each: so members never wait for each other in a circle.
"""

from __future__ import annotations

import asyncio
import errno
import os
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import TypeVar, TypeVarTuple

from raftos.chunks.buffers import Buffers
from raftos.chunks.cold import ColdTier
from raftos.chunks.content import CHUNK_BYTES, Content, Damaged, Missing, name_of
from raftos.chunks.disk import Disk
from raftos.chunks.tiered import DEMOTE_ABOVE, TieredDisk
from raftos.errors import NotReady
from raftos.files.pools import BUFFERS, BufferPool

THREADS = 4
PEEK_S = 0.001
PEEK_DEBT_S = 0.02
PEEK_PAUSE_S = 1.0
"""Short chunks are read on the event loop, which costs less than a handoff. Once reads have exceeded PEEK_S
each by PEEK_DEBT_S in total, the disk is slow, and threads read for this long or ten times that debt."""

Given = TypeVarTuple("Given")
Value = TypeVar("Value")


class Spool:
    """An unnamed scratch file for up to one chunk. Methods raise NotReady if the disk fails."""

    def __init__(self, store: Store, descriptor: int) -> None:
        self._store = store
        self._descriptor = descriptor
        self.size_bytes = 0

    async def append(self, content: memoryview) -> None:
        while content:
            written = await self._run(os.write, self._descriptor, content)
            self.size_bytes += written
            content = content[written:]

    async def read(self, at: int, size_bytes: int) -> bytes:
        found = await self._run(os.pread, self._descriptor, size_bytes, at)
        _require_whole(len(found), min(size_bytes, self.size_bytes - at))
        return found

    async def read_into(self, buffer: memoryview) -> None:
        _require_whole(await self._run(os.preadv, self._descriptor, [buffer], 0), self.size_bytes)

    async def _run(self, job: Callable[[*Given], Value], *given: *Given) -> Value:
        with _typed():
            return await _to_its_end(self._store.run(job, *given))


def _require_whole(read_bytes: int, expected_bytes: int) -> None:
    if read_bytes != expected_bytes:
        raise NotReady(f"read {read_bytes} bytes of a spool file, expected {expected_bytes}; check the disk")


class Store:
    """Belongs to the event loop; what it raises is that of `Disk`."""

    def __init__(self, folder: Path, floor_bytes: int | None = None, cold: ColdTier | None = None) -> None:
        buffers = Buffers(4 * BUFFERS)
        self.from_clients, self.from_members = BufferPool(buffers), BufferPool(buffers)
        self.to_readers, self.to_members = BufferPool(buffers), BufferPool(buffers)
        self.small_reads = BufferPool(Buffers(BUFFERS))
        """Small files never queue behind large ones. They touch only the first pages of these buffers."""
        self.pools = {
            "from_clients": self.from_clients,
            "from_members": self.from_members,
            "to_readers": self.to_readers,
            "to_members": self.to_members,
            "small_reads": self.small_reads,
        }
        self.open_spools = 0
        self._folder = folder
        self.tiered = TieredDisk(folder, buffers, floor_bytes, cold) if cold and cold.is_in_use else None
        self.disk = self.tiered or Disk(folder, buffers, floor_bytes)
        self.on_client_read: Callable[[bytes], None] = lambda _name: None
        self._threads = ThreadPoolExecutor(THREADS, "chunks")
        self.is_closed = False
        self._peek_debt_s = self._peek_from_s = 0.0
        self._leaving: set[bytes] = set()
        self._asked: dict[object, set[bytes]] = {}
        """For each question under way, what has been leaving at any moment since it was asked."""
        self._decided = asyncio.Event()
        self.on_damage: Callable[[bytes], None] = lambda _name: None
        """Hears of chunks whose copy was found damaged, and is not here any more."""

    @property
    def capacity_bytes(self) -> int:
        """Of both tiers."""
        return self.disk.capacity_bytes + (self.tiered.cold.capacity_bytes if self.tiered else 0)

    @property
    def is_cold_offline(self) -> bool:
        return self.tiered is not None and self.tiered.cold.hides_chunks

    def has_room_for_repair(self) -> bool:
        """Replacements for the chunks of an offline cold disk must leave room for new writes."""
        return self.disk.free_bytes() > 0 and not (
            self.tiered and self.is_cold_offline and self.tiered.is_above(DEMOTE_ABOVE)
        )

    async def keep(
        self, name: bytes, buffer: memoryview, size_bytes: int, *, is_verified: bool = False
    ) -> None:
        """Store the chunk at the beginning of a buffer; synced when this returns."""
        await self._wait_for({name})
        with _typed():
            # The buffer is in use until the thread is done with it, whoever is cancelled meanwhile.
            keep = partial(self.disk.keep, is_verified=is_verified)
            await _to_its_end(self.run(keep, name, buffer, size_bytes))

    async def keep_small(self, chunks: Sequence[tuple[bytes, Content]]) -> None:
        """Store short chunks; synced when this returns."""
        await self._wait_for({name for name, _ in chunks})
        with _typed():
            await asyncio.wrap_future(await self.run(self.disk.keep_small, chunks))

    async def has(self, names: Collection[bytes]) -> set[bytes]:
        """Those that are here, synced, and stay."""
        # The disk answers for many, one after the other: the first may be deleted before the last is seen.
        question = object()
        left = self._asked[question] = set(self._leaving)
        try:
            return await self.on_disk(names) - left
        finally:
            del self._asked[question]

    async def on_disk(self, names: Collection[bytes]) -> set[bytes]:
        """Those that are here now, even if garbage collection is examining them."""
        with _typed():
            return await self.run(self.disk.has, names)

    def peek(self, name: bytes) -> Content | None:
        """A short chunk without waiting, or None: then use `read`."""
        began_s = time.monotonic()
        if self.is_closed or began_s < self._peek_from_s:
            return None
        content, now_s = self.disk.peek(name), time.monotonic()
        self._peek_debt_s = max(0.0, self._peek_debt_s + now_s - began_s - PEEK_S)
        if self._peek_debt_s > PEEK_DEBT_S:
            self._peek_from_s, self._peek_debt_s = now_s + max(PEEK_PAUSE_S, 10 * self._peek_debt_s), 0.0
        return content

    async def read(self, name: bytes, buffer: memoryview, *, for_client: bool = False) -> Content:
        """The content, in the buffer or elsewhere. Only a read `for_client` makes the chunk hot."""
        try:
            content = await _to_its_end(self.run(self.disk.read, name, buffer))
        except Damaged:
            self.on_damage(name)
            raise
        except OSError as error:
            # As good as damaged for whoever asks: another member's copy will do.
            raise Damaged(f"chunk {name.hex()} cannot be read from this disk: {error}") from error
        if for_client:
            self.on_client_read(name)
        return content

    async def look_again(self, name: bytes) -> None:
        """Take back a copy that was set aside, if it is right: a disk may fail to read for a moment."""
        async with self.to_members.buffer() as buffer:
            if size_bytes := await _to_its_end(self.run(self.disk.look_again, name, buffer)):
                await self.keep(name, buffer, size_bytes, is_verified=True)

    @contextmanager
    def spool(self) -> Iterator[Spool]:
        """A scratch file on the chunk disk. Raises NotReady if that is full or failing."""
        with _typed():
            if self.disk.free_bytes() < CHUNK_BYTES:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            file = TemporaryFile(dir=self._folder, buffering=0)  # noqa: SIM115 - closed below
        self.open_spools += 1
        try:
            yield Spool(self, file.fileno())
        finally:
            self.open_spools -= 1
            file.close()

    async def name_of(self, content: Content) -> bytes:
        return await _to_its_end(self.run(name_of, content))

    async def scrub(self, name: bytes) -> None:
        """Read a chunk and see whether it is right, if it is still here."""
        async with self.to_members.buffer() as buffer:
            with suppress(Missing, Damaged):
                await self.read(name, buffer)

    async def names(self, part: int) -> list[bytes]:
        return await self.run(self.disk.names, part)

    async def remove(self, names: Collection[bytes]) -> None:
        """Delete chunks that are noted as `leaving`."""
        assert self._leaving.issuperset(names)
        # The note has to last as long as the thread does, whoever is cancelled meanwhile.
        await _to_its_end(self.run(self.disk.remove, names))

    @contextmanager
    def leaving(self, names: Collection[bytes]) -> Iterator[set[bytes]]:
        """Note chunks that may be deleted, until it is decided and done; those that nobody has noted yet."""
        noted = set(names) - self._leaving
        self._leaving |= noted
        for left in self._asked.values():
            left.update(noted)
        try:
            yield noted
        finally:
            self._leaving -= noted
            self._decided.set()

    async def _wait_for(self, names: set[bytes]) -> None:
        while not self._leaving.isdisjoint(names):
            self._decided.clear()
            await self._decided.wait()

    def run(self, job: Callable[[*Given], Value], *given: *Given) -> asyncio.Future[Value]:
        if self.is_closed:
            raise NotReady("this member is stopping; retry at another one")
        return asyncio.get_running_loop().run_in_executor(self._threads, job, *given)

    async def close(self) -> None:
        self.is_closed = True
        await asyncio.to_thread(self._threads.shutdown)
        await asyncio.to_thread(self.disk.close)


@contextmanager
def _typed() -> Iterator[None]:
    """Trouble of the disk as an error that whoever asked understands."""
    try:
        yield
    except OSError as error:
        raise NotReady(f"this member cannot write files to its disk: {error.strerror}") from error


async def _to_its_end(job: asyncio.Future[Value]) -> Value:
    """Wait for a job that goes on when its caller is cancelled, and let the caller go only then."""
    try:
        return await asyncio.shield(job)
    except asyncio.CancelledError:
        while not job.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([job])
        if not job.cancelled():
            job.exception()  # The caller is gone; asyncio would log an unretrieved error.
        raise
