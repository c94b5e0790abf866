"""Streams a file's contents, reading each chunk locally, else from its replica nodes, else from any member.

Each chunk is verified before its first byte is sent. If a replica is missing, damaged or unreachable, the
download fails over to another without the client noticing. A few chunks are read ahead if buffers are free.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing
from typing import NamedTuple

from raftos.chunks.blocks import BLOCK_BYTES
from raftos.chunks.content import Content
from raftos.chunks.disk import SMALL_BYTES
from raftos.errors import NotFound, RaftosError, Unavailable
from raftos.files.groups import Groups
from raftos.files.peers import Peers
from raftos.files.pools import BufferPool, Loan
from raftos.files.spool import PIECE_BYTES, Sender, Sink
from raftos.files.store import Store
from raftos.rpc.chunks import LOST, RESTORE_HINT
from raftos.state.domains import files

MAX_READ_AHEAD = 4


class FileChunk(NamedTuple):
    """A chunk of a file; `at` is its byte offset in the file."""

    at: int
    name: bytes
    group: int
    size_bytes: int


Read = Callable[[FileChunk, memoryview, range], Awaitable[Content]]


class _Fetch(NamedTuple):
    """A chunk that a task is reading into a borrowed buffer."""

    place: FileChunk
    loan: Loan
    task: asyncio.Task[None]


class Downloads:
    def __init__(self, store: Store, groups: Groups, peers: Peers, on_loss: Callable[[int], None]) -> None:
        self._store = store
        self._groups = groups
        self._peers = peers
        self._on_loss = on_loss
        """Called with a chunk's placement group when this member's own replica is unreadable."""

    def peek(self, opened: files.Opened) -> bytes | None:
        """The content of a small file if it can be read locally without waiting; on None, use `begin`."""
        if opened.size_bytes >= SMALL_BYTES or len(opened.segments) != 1:
            return None
        name = self._groups.only_chunk(opened.segments[0])
        content = self._store.peek(name) if name else None
        return bytes(content) if content is not None and len(content) == opened.size_bytes else None

    async def read_small(self, opened: files.Opened) -> bytes:
        """The whole content of a small file. Raises Unavailable."""
        content = b""
        async with self._pool_for(opened).buffer() as buffer:
            async for place in self.places(opened, 0, opened.size_bytes):
                content += (await self.read(place.group, place.name, buffer))[
                    : opened.size_bytes - len(content)
                ]
        return content

    def _pool_for(self, opened: files.Opened) -> BufferPool:
        """Return the buffer pool for reading a file of this size."""
        return self._store.small_reads if opened.size_bytes <= PIECE_BYTES else self._store.to_readers

    async def begin(self, opened: files.Opened, start: int, stop: int) -> Download:
        """Start a download of the bytes from `start` up to `stop`, and wait for its first chunk.

        Raises Unavailable if no member has that chunk. The caller must close the download.
        """
        pool = self._pool_for(opened)
        places = self.places(opened, start, stop)
        download = Download(self._store, pool, places, self._read_part, range(start, stop))
        try:
            await download.begin()
        except BaseException:
            download.close()
            raise
        return download

    async def _read_part(self, place: FileChunk, buffer: memoryview, part: range) -> Content:
        """Read a byte range of a chunk for a client. Only the first small read of a chunk reads all of it."""
        is_small = max(len(part), BLOCK_BYTES) <= place.size_bytes // 2
        if is_small and (found := await self._store.read_part(place.name, buffer, part)) is not None:
            return found
        content = await self.read(place.group, place.name, buffer, for_client=True)
        if is_small:
            await self._store.note_blocks(place.name, content)
        return memoryview(content)[part.start : part.stop]

    async def read(
        self,
        group: int,
        name: bytes,
        buffer: memoryview,
        *,
        is_repair: bool = False,
        for_client: bool = False,
    ) -> Content:
        """Read a chunk from any member that has it. Raises Unavailable if none does."""
        holders = await self._groups.of(group)
        own_id = self._peers.own_id
        tried = set[str]()
        last_error = ""
        while True:
            # Try this member and the chunk's current and former replica nodes first, then all other members.
            known = await self._peers.everyone() if tried else [own_id, *holders.holders, *holders.former]
            members = [each for each in self._peers.ranked(known, name[0]) if each not in tried]
            if not members:
                break
            for member in members:
                tried.add(member)
                try:
                    return await self._peers.read(member, name, buffer, for_client=for_client)
                except RaftosError as error:
                    last_error = last_error if isinstance(error, NotFound) else error.message
                    if member == own_id and own_id in holders.holders and not is_repair:
                        self._on_loss(group)
        if not last_error:
            raise Unavailable(f"{LOST}: no member has chunk {name.hex()}; {RESTORE_HINT}")
        raise Unavailable(f"no reachable member has chunk {name.hex()} (last: {last_error})")

    async def places(self, opened: files.Opened, start: int, stop: int) -> AsyncIterator[FileChunk]:
        """Yield the chunks that overlap the byte range."""
        begin = 0
        for piece in opened.segments:
            end = begin + piece.size_bytes
            if begin < stop and end > start:
                segment: files.SegmentChunks = await self._groups.ask(
                    files.Segment(piece.content, piece.number)
                )
                at = begin
                for name, group, size_bytes in segment.chunks():
                    if at < stop and at + size_bytes > start:
                        yield FileChunk(at, name, group, size_bytes)
                    at += size_bytes
            begin = end


class Download:
    """A download of a byte range in progress. `read(chunk, buffer, part)` fetches a part of one chunk."""

    def __init__(
        self, store: Store, pool: BufferPool, places: AsyncIterator[FileChunk], read: Read, span: range
    ) -> None:
        self._store = store
        self._pool = pool
        self._places = places
        self._read = read
        self._span = span
        self._ahead: deque[_Fetch] = deque()
        self._pending: deque[FileChunk] = deque()
        """The next chunks to download, whose reads have not started because no buffer was available."""

    async def begin(self) -> None:
        """Start reading ahead, and wait until the first chunk is available."""
        if await self._read_ahead(MAX_READ_AHEAD):
            await self._ahead[0].task

    async def run(self, sink: Sink) -> None:
        """Send the whole range to `sink`. Raises Unavailable if a chunk cannot be read."""
        sender = Sender(self._store, sink, on_slow=self.close)
        while await self._read_ahead(1 if sender.is_slow else MAX_READ_AHEAD):
            await self._ahead[0].task
            with closing(self._ahead.popleft().loan) as loan:
                await sender.send(loan)

    def close(self) -> None:
        """Return the buffers of all chunks read ahead. A download that continues reads them again."""
        while self._ahead:
            place, loan, task = self._ahead.pop()
            loan.close_after(task)
            self._pending.appendleft(place)

    async def _read_ahead(self, limit: int) -> bool:
        """Start reading up to `limit` chunks; return False at the end of the range.

        A download waits for a buffer only while it holds none, so downloads cannot deadlock.
        """
        while len(self._ahead) < limit:
            if not self._pending:
                if (place := await anext(self._places, None)) is None:
                    break
                self._pending.append(place)
            loan = Loan(self._pool)
            if not self._ahead:
                await loan.take()
            elif not loan.take_spare():
                break
            place = self._pending.popleft()
            self._ahead.append(_Fetch(place, loan, asyncio.create_task(self._fetch(place, loan))))
        return bool(self._ahead)

    async def _fetch(self, place: FileChunk, loan: Loan) -> None:
        """Read a chunk into a loan's buffer, and set its content to the part inside the range."""
        part = range(max(0, self._span.start - place.at), min(self._span.stop - place.at, place.size_bytes))
        loan.content = memoryview(await self._read(place, loan.buffer, part))
