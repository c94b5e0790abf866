"""Stages an upload through `inodes.write`, for mounts and for clients that may not name chunks by hash.

A member accepts a hash only with its chunk, from the file's own base version, or from the same upload. An
edit therefore sends only the changed chunks, and no response depends on what other users have stored.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple, cast

from blake3 import blake3
from msgspec.structs import replace

from raftos.client.core import Core
from raftos.client.files.bundler import Chunk
from raftos.errors import Conflict, Denied, NotFound
from raftos.levels import WHOLE_CHUNK_WRITES_SINCE
from raftos.rpc.chunks import MAX_BATCH_BYTES
from raftos.rpc.inodes import WriteInode
from raftos.state.domains.files import MAX_CHUNKS, Open, Opened, Policies, Policy
from raftos.state.domains.inodes import ChunkLayout, GetLayout, SaveInode

Send = Callable[[WriteInode], Awaitable[object]]


class RequestPacker:
    """Packs a file's chunks into requests, with the contents of only those that the member lacks proof of."""

    def __init__(self, save: SaveInode, base_hashes: Iterable[bytes]) -> None:
        self._save = save
        self._base_hashes = set(base_hashes)
        self._request = WriteInode(save)
        self._room_bytes = MAX_BATCH_BYTES

    def add(self, name: bytes, size_bytes: int, read: Callable[[], bytes]) -> WriteInode | None:
        """Append a chunk. If it starts another request, return the previous one, which is complete."""
        complete = None
        if len(self._request.hashes) == MAX_CHUNKS:
            complete = self.take()
            self._request = WriteInode(self._save, self._request.segment + 1)
        if name not in self._base_hashes and name not in self._request.hashes:
            if size_bytes > self._room_bytes and self._request.contents:
                complete = self.take()
            self._request.contents.append(read())
            self._room_bytes -= size_bytes
        self._request.hashes.append(name)
        return complete

    def take(self) -> WriteInode | None:
        """Return the request for the chunks that no earlier one has named; None if there are none."""
        request = self._request
        if request.sent == len(request.hashes):
            return None
        self._request = WriteInode(self._save, request.segment, list(request.hashes), len(request.hashes))
        self._room_bytes = MAX_BATCH_BYTES
        return request


class _Flight(NamedTuple):
    window: int
    segment: int
    task: asyncio.Task[None]


class ProvenUpload:
    """Sends an upload's requests concurrently. The member claims their chunks in order."""

    def __init__(self, send: Send, save: SaveInode, base_hashes: Iterable[bytes], level: int) -> None:
        self._send = send
        self._packer = RequestPacker(save, base_hashes)
        self._takes_whole_chunks = level >= WHOLE_CHUNK_WRITES_SINCE
        self._is_sequential = not self._takes_whole_chunks
        self._unsent: list[Chunk] = []
        """The chunks of the request that is being packed."""
        self._flights: deque[_Flight] = deque()
        self._window = 0
        self._size_bytes = 0
        self.sent_bytes = 0

    @classmethod
    async def open(cls, core: Core, send: Send, path: str, upload: bytes) -> ProvenUpload:
        """Start an upload whose base is the file's current version, if it has one."""
        level = 0
        base = 0
        hashes: Sequence[bytes] = ()
        with suppress(NotFound, Conflict, Denied):  # The write reports a missing grant, or a folder.
            level = (await core.query(Policy(path), Policies)).level
            base = (await core.query(Open(path), Opened)).content
            hashes = (await core.query(GetLayout(path, base), ChunkLayout)).hashes
        return cls(send, SaveInode(path=path, base=base if hashes else 0, upload=upload), hashes, level)

    async def add(self, chunks: Sequence[Chunk], max_windows: int) -> None:
        """Start sending a window of chunks, and wait until fewer than `max_windows` are in flight."""
        self._window += 1
        for chunk in chunks if self._takes_whole_chunks else _halved(chunks):
            await self._start(self._packer.add(chunk.name, len(chunk.data), _reader(chunk)))
            self._unsent.append(chunk)
            self._size_bytes += len(chunk.data)
        await self._start(self._packer.take())
        await self._wait_for_windows(self._window - max_windows + 1)

    async def flush(self) -> None:
        """Wait until all chunks are stored."""
        await self._wait_for_windows(self._window)

    async def cancel(self) -> None:
        for flight in self._flights:
            flight.task.cancel()
        await asyncio.gather(*(flight.task for flight in self._flights), return_exceptions=True)

    async def _wait_for_windows(self, last_window: int) -> None:
        while self._flights and self._flights[0].window <= last_window:
            await self._flights[0].task
            del self._flights[0]

    async def _start(self, request: WriteInode | None) -> None:
        if request is None:
            return
        # A segment's first claim tells the cluster that the previous segment is stored.
        if self._flights and (self._is_sequential or self._flights[-1].segment < request.segment):
            await self.flush()
        # With the size so far, the member rejects a stream as soon as it exceeds a quota.
        request = replace(request, save=replace(request.save, size_bytes=self._size_bytes))
        previous = self._flights[-1].task if self._flights else None
        task = asyncio.create_task(self._store(request, self._unsent, previous))
        self._flights.append(_Flight(self._window, request.segment, task))
        self._unsent = []

    async def _store(
        self, request: WriteInode, chunks: Sequence[Chunk], previous: asyncio.Task[None] | None
    ) -> None:
        """Send a request, and send it again in order if it has overtaken the previous one."""
        try:
            await self._store_chunks(request, chunks)
        except Conflict:
            if previous is None:
                raise
            self._is_sequential = True
            await asyncio.shield(previous)
            await self._store_chunks(request, chunks)

    async def _store_chunks(self, request: WriteInode, chunks: Sequence[Chunk]) -> None:
        """Send a request; if its base version is gone, send each of its chunks with its contents."""
        try:
            await self._send_counted(request)
        except NotFound:
            save = replace(request.save, base=0)
            for at, chunk in enumerate(chunks, request.sent):
                hashes = request.hashes[: at + 1]
                await self._send_counted(WriteInode(save, request.segment, hashes, at, [_reader(chunk)()]))

    async def _send_counted(self, request: WriteInode) -> None:
        await self._send(request)
        self.sent_bytes += sum(map(len, request.contents))


def _reader(chunk: Chunk) -> Callable[[], bytes]:
    """MessagePack encodes a view as it does bytes, so the chunk is not copied."""
    return lambda: cast("bytes", chunk.data)


def _halved(chunks: Sequence[Chunk]) -> Iterator[Chunk]:
    """Split the chunks that a member rejects before the cluster has finished its upgrade."""
    for chunk in chunks:
        middle = len(chunk.data) // 2
        if len(chunk.data) > MAX_BATCH_BYTES:
            yield from (
                Chunk(blake3(half).digest(), half) for half in (chunk.data[:middle], chunk.data[middle:])
            )
        else:
            yield chunk
