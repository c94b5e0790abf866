"""An asynchronous interface to this member's chunks, which runs disk operations on threads.

**Leaving.** Garbage collection marks its candidates as leaving before it checks whether they are needed.
While a chunk is marked, `has` reports it as absent, and writes of it wait. An upload claims a chunk before it
checks for it or writes it. So either the collector sees the claim and keeps the chunk, or the upload sees the
mark and does not count on this replica.

**Buffers.** Transfers from clients, from members, to readers and to members each have their own buffer pool,
so that members cannot deadlock waiting for each other's buffers.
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

from raftos.chunks.blocks import RecentHashes, hash_blocks
from raftos.chunks.buffers import Buffers
from raftos.chunks.cold import ColdTier
from raftos.chunks.content import CHUNK_BYTES, Content, Damaged, Missing, name_of
from raftos.chunks.disk import Disk
from raftos.chunks.tiered import DEMOTE_ABOVE, TieredDisk
from raftos.chunks.use_marker import UseMarker
from raftos.errors import NotReady
from raftos.files.pools import BUFFERS, BufferPool

THREADS = 4
PEEK_S = 0.001
PEEK_DEBT_S = 0.02
PEEK_PAUSE_S = 1.0
"""The minimum time for which small reads move to threads when the disk is slow.

Small chunks are normally read on the event loop, which is cheaper. The disk counts as slow once the time that
reads took beyond PEEK_S each adds up to PEEK_DEBT_S. The pause is at least ten times that sum.
"""

Args = TypeVarTuple("Args")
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

    async def _run(self, job: Callable[[*Args], Value], *args: *Args) -> Value:
        """Run a disk operation on a thread, to completion even if the caller is cancelled."""
        with _disk_errors():
            return await _run_to_completion(self._store.run(job, *args))


def _require_whole(read_bytes: int, expected_bytes: int) -> None:
    """Raise NotReady if a read of a spool file returned too few bytes."""
    if read_bytes != expected_bytes:
        raise NotReady(f"read {read_bytes} bytes of a spool file, expected {expected_bytes}; check the disk")


class Store:
    """This member's chunks. Use it only on the event loop; methods raise the errors of `Disk`."""

    def __init__(
        self,
        folder: Path,
        floor_bytes: int | None = None,
        cold: ColdTier | None = None,
        on_damage: Callable[[bytes], None] = lambda _name: None,
    ) -> None:
        buffers = Buffers(4 * BUFFERS)
        self.from_clients = BufferPool(buffers)
        self.from_members = BufferPool(buffers)
        self.to_readers = BufferPool(buffers)
        self.to_members = BufferPool(buffers)
        self.small_reads = BufferPool(Buffers(BUFFERS))
        """Buffers for small-file reads, so that they never queue behind large ones.

        They use little memory, because few of their pages are touched.
        """
        self.pools = {
            "from_clients": self.from_clients,
            "from_members": self.from_members,
            "to_readers": self.to_readers,
            "to_members": self.to_members,
            "small_reads": self.small_reads,
        }
        self.open_spools = self.small_writes = 0
        self._folder = folder
        self.tiered = TieredDisk(folder, buffers, floor_bytes, cold) if cold and cold.is_in_use else None
        self.disk = self.tiered or Disk(folder, buffers, floor_bytes)
        self.is_empty = self.disk.is_empty()
        """Whether it has had no chunk since it was opened."""
        self.use_marker = UseMarker(folder, self.disk)
        self.on_client_read: Callable[[bytes], None] = lambda _name: None
        self._threads = ThreadPoolExecutor(THREADS, "chunks")
        self.is_closed = False
        self._peek_debt_s = self._peek_from_s = 0.0
        self._block_hashes = RecentHashes()
        self._leaving: set[bytes] = set()
        self._hidden_by_call: dict[object, set[bytes]] = {}
        """For each `has` call in flight, the chunks that garbage collection has examined since it started."""
        self._unmarked = asyncio.Event()
        self.on_damage = on_damage
        """Called with each chunk whose replica was found damaged and set aside."""

    @property
    def capacity_bytes(self) -> int:
        """The total capacity of the hot and cold tiers."""
        return self.disk.capacity_bytes + (self.tiered.cold.capacity_bytes if self.tiered else 0)

    @property
    def is_cold_offline(self) -> bool:
        """Whether the cold tier's disk is offline, so that its chunks cannot be read."""
        return self.tiered is not None and self.tiered.cold.hides_chunks

    def has_room_for_repair(self, size_bytes: int = CHUNK_BYTES) -> bool:
        """Whether repair may store a chunk: it fits, and enough remains for new writes.

        While the cold tier's disk is offline, replacements for its chunks must not fill the hot tier.
        """
        return self.disk.free_bytes() >= size_bytes and not (
            self.tiered and self.is_cold_offline and self.tiered.is_above(DEMOTE_ABOVE)
        )

    async def is_making_room(self) -> bool:
        """Whether chunks are moving from a crowded hot disk to the cold one."""
        with _disk_errors():
            return self.tiered is not None and await self.run(self.tiered.is_making_room)

    async def keep(
        self, name: bytes, buffer: memoryview, size_bytes: int, *, is_verified: bool = False
    ) -> None:
        """Durably store the chunk at the start of a buffer."""
        await self._wait_until_unmarked({name})
        self.is_empty = False
        with _disk_errors():
            # The thread uses the buffer until it finishes, even if the caller is cancelled.
            keep = partial(self.disk.keep, is_verified=is_verified)
            await _run_to_completion(self.run(keep, name, buffer, size_bytes))
        await self._mark_in_use()

    async def keep_small(self, chunks: Sequence[tuple[bytes, Content]]) -> None:
        """Durably store a batch of small chunks."""
        await self._wait_until_unmarked({name for name, _ in chunks})
        self.small_writes += 1
        self.is_empty &= not chunks
        with _disk_errors():
            await asyncio.wrap_future(await self.run(self.disk.keep_small, chunks))
        if chunks:
            await self._mark_in_use()

    async def _mark_in_use(self) -> None:
        """Update the disk's use marker, if it names no chunk yet."""
        if self.use_marker.sample is None:
            await self.run(self.use_marker.update)

    async def has(self, names: Collection[bytes]) -> set[bytes]:
        """The subset of these chunks that is durably stored and not being garbage-collected."""
        # Track the chunks that garbage collection examines during this call: the disk checks chunks one by
        # one, so the first may be deleted before the last is checked.
        call = object()
        hidden = self._hidden_by_call[call] = set(self._leaving)
        try:
            return await self.on_disk(names) - hidden
        finally:
            del self._hidden_by_call[call]

    async def on_disk(self, names: Collection[bytes]) -> set[bytes]:
        """The subset of these chunks that is on disk, even if garbage collection is examining them."""
        with _disk_errors():
            return await self.run(self.disk.has, names)

    def peek(self, name: bytes) -> Content | None:
        """The content of a small chunk if it can be read without waiting; on None, use `read`."""
        began_s = time.monotonic()
        if self.is_closed or began_s < self._peek_from_s:
            return None
        content = self.disk.peek(name)
        now_s = time.monotonic()
        self._peek_debt_s = max(0.0, self._peek_debt_s + now_s - began_s - PEEK_S)
        if self._peek_debt_s > PEEK_DEBT_S:
            self._peek_from_s = now_s + max(PEEK_PAUSE_S, 10 * self._peek_debt_s)
            self._peek_debt_s = 0.0
        return content

    async def read(self, name: bytes, buffer: memoryview, *, for_client: bool = False) -> Content:
        """Read and verify a chunk, into `buffer` or new memory. Only reads `for_client` count for tiering."""
        try:
            content = await _run_to_completion(self.run(self.disk.read, name, buffer))
        except Damaged:
            self.on_damage(name)
            raise
        except OSError as error:
            # Report an I/O error as damage, so that the caller tries another replica.
            raise Damaged(f"chunk {name.hex()} cannot be read from this disk: {error}") from error
        if for_client:
            self.on_client_read(name)
        return content

    async def read_part(self, name: bytes, buffer: memoryview, part: range) -> Content | None:
        """Read and verify a byte range for a client, after `note_blocks`; on None, read the whole chunk."""
        hashes = self._block_hashes.get(name)
        if hashes is None or self.is_closed:
            return None
        content = await _run_to_completion(self.run(self.disk.read_part, name, buffer, part, hashes))
        if content is not None:
            self.on_client_read(name)
        return content

    async def note_blocks(self, name: bytes, content: Content) -> None:
        """Remember the block hashes of a verified chunk, for `read_part`."""
        if self._block_hashes.get(name) is None and not self.is_closed:
            self._block_hashes.add(name, await _run_to_completion(self.run(hash_blocks, content)))

    async def restore_if_intact(self, name: bytes) -> None:
        """Restore a replica that was set aside if it now verifies; the read error may have been transient."""
        async with self.to_members.buffer() as buffer:
            if size_bytes := await _run_to_completion(self.run(self.disk.reread_damaged, name, buffer)):
                await self.keep(name, buffer, size_bytes, is_verified=True)

    @contextmanager
    def spool(self) -> Iterator[Spool]:
        """A scratch file on the chunk disk. Raises NotReady if that is full or failing."""
        with _disk_errors():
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
        """Return the hash of a chunk's content, computed on a thread."""
        return await _run_to_completion(self.run(name_of, content))

    async def scrub(self, name: bytes) -> None:
        """Verify a chunk by reading it, if it still exists. Damage is reported to `on_damage`."""
        async with self.to_members.buffer() as buffer:
            with suppress(Missing, Damaged):
                await self.read(name, buffer)

    async def names(self, part: int) -> list[bytes]:
        """Return the hashes of this disk's chunks whose first byte is `part`."""
        return await self.run(self.disk.names, part)

    async def remove(self, names: Collection[bytes]) -> None:
        """Delete chunks. Call this only inside `leaving`, which hides them from concurrent uploads."""
        assert self._leaving.issuperset(names)
        # The chunks must stay hidden from uploads until the deletion ends, even if the caller is cancelled.
        await _run_to_completion(self.run(self.disk.remove, names))
        sample = self.use_marker.sample
        if names and (sample is None or sample in names):
            _ = self.run(self.use_marker.update)  # Not awaited: uploads of these chunks wait for this call.

    @contextmanager
    def leaving(self, names: Collection[bytes]) -> Iterator[set[bytes]]:
        """Flag chunks as being garbage-collected during the block, and yield those not flagged already.

        `has` reports a flagged chunk as absent, and writes of it wait.
        """
        marked = set(names) - self._leaving
        self._leaving |= marked
        for hidden in self._hidden_by_call.values():
            hidden.update(marked)
        try:
            yield marked
        finally:
            self._leaving -= marked
            self._unmarked.set()

    async def _wait_until_unmarked(self, names: set[bytes]) -> None:
        """Wait until garbage collection is examining none of these chunks."""
        while not self._leaving.isdisjoint(names):
            self._unmarked.clear()
            await self._unmarked.wait()

    def run(self, job: Callable[[*Args], Value], *args: *Args) -> asyncio.Future[Value]:
        """Run a disk operation on one of the store's threads. Raises NotReady once it is closed."""
        if self.is_closed:
            raise NotReady("this member is stopping; retry at another one")
        return asyncio.get_running_loop().run_in_executor(self._threads, job, *args)

    async def close(self) -> None:
        self.is_closed = True
        await asyncio.to_thread(self._threads.shutdown)
        await asyncio.to_thread(self.disk.close)


@contextmanager
def _disk_errors() -> Iterator[None]:
    """Convert a disk's OSError to NotReady, which clients can retry."""
    try:
        yield
    except OSError as error:
        raise NotReady(f"this member cannot write files to its disk: {error.strerror}") from error


async def _run_to_completion(job: asyncio.Future[Value]) -> Value:
    """Await a thread's job. If the caller is cancelled, wait for the job to finish before re-raising."""
    try:
        await asyncio.wait([job])  # From Python 3.14 on, `shield` logs an error that follows a cancellation.
        return job.result()
    except asyncio.CancelledError:
        while not job.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([job])
        if not job.cancelled():
            job.exception()  # The caller is gone; asyncio would log an unretrieved error.
        raise
