"""A stream of bytes becomes a file: claimed, stored by a majority of its holders, committed.

    read some chunks -> claim them -> have them stored, while the next ones are read -> ... -> commit

Nothing is visible before the commit, and nothing is acknowledged before that is agreed on. What was claimed
for an upload that does not come to its end is given back at once; if this member stops, an hour later.

The memory of a chunk is free again once it is stored, so the client is read no faster than the disks take it.

Short files that come at the same time are claimed, stored and committed together
(`client/files/bundler.py`).
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import posixpath
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import NamedTuple, TypeGuard, TypeVar

import msgspec

from raftos.chunks.content import CHUNK_BYTES, name_of
from raftos.chunks.disk import SMALL_BYTES
from raftos.client.files.bundler import Bundler, Chunk, Short
from raftos.errors import InvalidInput, NoQuorum, NotReady, OutcomeUnknown, Unavailable
from raftos.files.groups import Groups, choose
from raftos.files.pools import BUSY, WAIT_S, Loan, abandon
from raftos.files.replication import QuorumWriter
from raftos.files.spool import Fill, Receiver
from raftos.files.store import Store
from raftos.member.member import Member
from raftos.rpc.base import MEMBER, Identity
from raftos.rpc.chunks import check_room
from raftos.state.command import Command, Ok, decode_result, new_request_id
from raftos.state.domains import files

PATIENCE_S = 30.0
"""How long the end of an upload is tried while the cluster has no leader, or does not say what became of it.
"""
MOST_UNDER_WAY = 6
"""Chunks of one upload that are stored at the same time."""
TOGETHER = 4
"""Chunks that are claimed at once, as each claim has to be agreed on ..."""
SOON_S = 0.1
"""... if the next one comes that soon, and there is memory for it."""
RETRY_S = 0.1
SHORT_AT_ONCE = 512
"""Short files that are being stored at the same time."""
SAME_GROUP_S = 2.0
"""How long short files go to the group that was chosen for the first of them: so they are stored together."""

Value = TypeVar("Value")


class UploadRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The file to be made, as far as the client has said what it is."""

    path: str
    size_bytes: int | None = None
    sha256: str | None = None
    expect_version: int | None = None


class Stored(msgspec.Struct, frozen=True):
    """An upload whose chunks are stored, and that is nothing yet. `sent_bytes` had to be stored for it.

    `sha256` is empty if nobody wanted it.
    """

    upload: bytes
    size_bytes: int
    sha256: str
    sent_bytes: int


def is_short(size_bytes: int | None) -> TypeGuard[int]:
    """Whether a file of this size goes together with others."""
    return size_bytes is not None and 0 < size_bytes < SMALL_BYTES


class Uploads:
    """All uploads that this member takes as a stream."""

    def __init__(self, member: Member, store: Store, groups: Groups, quorum_writer: QuorumWriter) -> None:
        self._member = member
        self._store = store
        self._groups = groups
        self._quorum_writer = quorum_writer
        self._abandoning: set[asyncio.Task[None]] = set()
        self._chosen: dict[int, tuple[float, int]] = {}
        """By number of copies, the group of short files, and until when."""
        self._bundler = Bundler(self)
        self._short = asyncio.Semaphore(SHORT_AT_ONCE)

    async def receive(self, who: Identity, wish: UploadRequest, fill: Fill) -> tuple[files.Written, int]:
        """Make a file of a stream: its version, and the bytes that had to be stored. Raises RaftosError."""
        if is_short(wish.size_bytes):
            async with self.reading(wish.size_bytes, fill) as content:
                sha256 = hashlib.sha256(content).hexdigest()
                _compare(wish, len(content), sha256)
                return await self.write_short(who, wish.path, content, sha256, wish.expect_version)

        async def end(stored: Stored) -> files.Written:
            return await self._commit(who, wish, stored)

        return await self.take_in(wish.path, wish.size_bytes, fill, end)

    @asynccontextmanager
    async def reading(self, size_bytes: int, fill: Fill) -> AsyncIterator[memoryview]:
        """The body of a short file. It is longer than was said if more comes."""
        buffer = memoryview(bytearray(size_bytes + 1))
        content = buffer[: await fill(buffer)]  # Before taking a slot, which a slow client would block.
        try:
            async with asyncio.timeout(WAIT_S):
                await self._short.acquire()
        except TimeoutError:
            raise NotReady(BUSY) from None
        try:
            yield content
        finally:
            self._short.release()

    async def write_short(
        self,
        who: Identity,
        path: str,
        content: memoryview,
        sha256: str,
        expect_version: int | None = None,
        headers: dict[str, str] | None = None,
    ) -> tuple[files.Written, int]:
        """Make a file of at least one byte and under SMALL_BYTES, together with others of this moment.

        Its version, and the bytes that had to be stored. Raises RaftosError.
        """
        files.check_file(path)
        files.check_headers(headers or {})
        policy = await self._groups.ask_cached(files.Policy(posixpath.dirname(path)))
        until_s, group = self._chosen.get(policy.copies, (0.0, 0))
        if time.monotonic() >= until_s:
            group = await choose(self._groups, policy.copies)
            self._chosen[policy.copies] = (time.monotonic() + SAME_GROUP_S, group)
        chunk = Chunk(name_of(content), content)
        short = Short(path, chunk, sha256, expect_version, headers or {})
        try:
            # From wherever somebody writes, the files are theirs.
            writer = msgspec.structs.replace(who, address="")
            version, sent_bytes = await self._bundler.put(short, group, writer)
        except Unavailable:
            self._chosen.clear()
            raise
        return files.Written(path, version, len(content), sha256), sent_bytes

    async def spread(self, chunks: Sequence[Chunk], claimed: files.ClaimedMany) -> list[int]:
        """Store what is new to the cluster without asking who has it; the bytes of each that were stored."""
        groups: defaultdict[int, dict[bytes, memoryview]] = defaultdict(dict)
        known: defaultdict[int, set[bytes]] = defaultdict(set)
        for chunk, group, stored in zip(chunks, claimed.groups, claimed.stored, strict=True):
            groups[group][chunk.name] = chunk.data
            if stored:
                known[group].add(chunk.name)
        sent: dict[bytes, int] = {}
        for group, contents in groups.items():
            here = known[group]
            if here:
                here -= await self._quorum_writer.lacking(group, here)
            wanted = {name: data for name, data in contents.items() if name not in here}
            await self._quorum_writer.keep_small(group, [bytes(data) for data in wanted.values()])
            sent |= {name: len(data) for name, data in wanted.items()}
        return [sent.pop(chunk.name, 0) for chunk in chunks]

    async def take_in(
        self,
        path: str,
        size_bytes: int | None,
        fill: Fill,
        end: Callable[[Stored], Awaitable[Value]],
        look: Callable[[memoryview], None] = lambda _content: None,
        *,
        with_sha256: bool = True,
    ) -> tuple[Value, int]:
        """Store a stream for a file at this path, and have `end` make something of it.

        `look` sees every chunk in its order, on a thread. The SHA-256 costs more than all else, so it is left
        out if it is not needed. Returns what `end` does, and the bytes that had to be stored. If anything
        fails, the upload is given up. Raises RaftosError.
        """
        policy = await self._groups.ask(files.Policy(path))
        check_room(policy, size_bytes or 0)
        group = await choose(self._groups, policy.copies)
        sha256 = hashlib.sha256() if with_sha256 else None

        def see(content: memoryview) -> None:
            if sha256 is not None:
                sha256.update(content)
            look(content)

        upload = _Upload(self, os.urandom(files.UPLOAD_BYTES), group, see)
        try:
            await upload.run(fill)
            digest = sha256.hexdigest() if sha256 is not None else ""
            stored = Stored(upload.id, upload.size_bytes, digest, upload.sent_bytes)
            return await end(stored), upload.sent_bytes
        except BaseException:
            task = asyncio.get_running_loop().create_task(self._abandon(upload.id))
            self._abandoning.add(task)
            task.add_done_callback(self._abandoning.discard)
            raise

    async def _commit(self, who: Identity, wish: UploadRequest, stored: Stored) -> files.Written:
        _compare(wish, stored.size_bytes, stored.sha256)
        command = files.Commit(
            stored.upload, wish.path, stored.size_bytes, stored.sha256, wish.expect_version
        )
        return await self.submit(who, command, files.Written)

    async def submit(self, who: Identity, command: Command, answer: type[Value]) -> Value:
        """Have a command agreed on, under one request id until it is known what became of it."""
        if isinstance(command, files.ClaimMany):
            who = MEMBER  # This member computed the hashes; a restricted caller may not claim any.
        until = time.monotonic() + PATIENCE_S
        request_id = new_request_id(self._member.consensus.cluster_time_ms())
        while True:
            timeout_s = self._member.config.request_timeout_ms / 1000
            deadline = min(until, time.monotonic() + timeout_s)
            [outcome] = await self._member.submit(who, [(request_id, command)], deadline)
            if isinstance(outcome, bytes):
                found = decode_result(outcome)
                assert isinstance(found, Ok)
                return msgspec.convert(found.value, answer)
            if not isinstance(outcome, OutcomeUnknown | NoQuorum | NotReady) or time.monotonic() > until:
                raise outcome
            await asyncio.sleep(RETRY_S)

    async def keep(self, group: int, name: bytes, buffer: memoryview, size_bytes: int) -> bool:
        """Have a chunk stored by a majority of its holders; whether that took sending it."""
        if not await self._quorum_writer.is_new(group, name) and not await self._quorum_writer.lacking(
            group, [name]
        ):
            return False
        if size_bytes < SMALL_BYTES:
            await self._quorum_writer.keep_small(group, [bytes(buffer[:size_bytes])])
        else:
            await self._quorum_writer.keep(group, name, buffer, size_bytes)
        return True

    @property
    def store(self) -> Store:
        return self._store

    async def _abandon(self, upload: bytes) -> None:
        """Give back what was claimed; if that fails, it runs out by itself."""
        deadline = time.monotonic() + PATIENCE_S
        await self._member.submit(MEMBER, [(None, files.Abandon(upload))], deadline)

    async def close(self) -> None:
        for task in self._abandoning:
            task.cancel()
        await self._bundler.close()


def _compare(wish: UploadRequest, size_bytes: int, sha256: str) -> None:
    """Hold what came against what was said. Raises InvalidInput."""
    if wish.size_bytes is not None and size_bytes != wish.size_bytes:
        raise InvalidInput(f"received {size_bytes} bytes, expected {wish.size_bytes}; retry the upload")
    if wish.sha256 is not None and wish.sha256 != sha256:
        raise InvalidInput(
            f"the received data has the SHA-256 {sha256}, which is not the declared one; retry the upload"
        )


class _Chunk(NamedTuple):
    """A chunk at the beginning of a buffer."""

    name: bytes
    loan: Loan
    size_bytes: int


class _Upload:
    """One of them: what was claimed so far, and what is under way."""

    def __init__(
        self, uploads: Uploads, upload: bytes, group: int, look: Callable[[memoryview], None]
    ) -> None:
        self._look = look
        self._uploads = uploads
        self.id = upload
        self._group = group
        self._names: list[bytes] = []
        """The chunks of the present segment that are claimed."""
        self._segment = 0
        self._read: list[_Chunk] = []
        """The next ones, which are not claimed yet."""
        self._storing: set[asyncio.Task[None]] = set()
        self.size_bytes = self.sent_bytes = 0

    async def run(self, fill: Fill) -> None:
        """Store the whole stream. Raises RaftosError, ConnectionResetError."""
        receiver = Receiver(self._uploads.store, fill)
        try:
            while await self._read_chunk(receiver):
                if len(self._read) in {TOGETHER, files.MAX_CHUNKS - len(self._names)}:
                    await self._store()
            if self._read or not self.size_bytes:
                await self._store()
            while self._storing:
                await self._settle(asyncio.FIRST_EXCEPTION)
        finally:
            for chunk in self._read:
                chunk.loan.close()
            for task in self._storing:
                abandon(task)
            if self._storing:
                await asyncio.wait(self._storing)

    async def _settle(self, until: str) -> None:
        done, self._storing = await asyncio.wait(self._storing, return_when=until)
        for task in done:
            task.result()

    async def _read_chunk(self, receiver: Receiver) -> bool:
        """Read the next chunk; whether another one may follow.

        Only who has no chunk that is still to be claimed waits for memory: so somebody always goes on.
        """
        loan = Loan(self._uploads.store.from_clients)
        if self._read and not loan.take_spare():
            await self._store()
        receiving = asyncio.create_task(receiver.receive(loan))
        try:
            if self._read and not (await asyncio.wait([receiving], timeout=SOON_S))[0]:
                await self._store()
            if size_bytes := await receiving:
                name = await self._uploads.store.run(self._digest, loan.buffer[:size_bytes])
                self.size_bytes += size_bytes
                self._read.append(_Chunk(name, loan, size_bytes))
            else:
                loan.close()
        except BaseException:
            loan.close_after(receiving)
            del receiving  # Its error refers to this frame; the cycle would keep the connection alive.
            raise
        return size_bytes == CHUNK_BYTES

    def _digest(self, content: memoryview) -> bytes:
        self._look(content)
        return name_of(content)

    async def _store(self) -> None:
        """Claim what was read, and begin to store it."""
        if len(self._names) == files.MAX_CHUNKS:
            # The next claim says that all of this segment is synced.
            while self._storing:
                await self._settle(asyncio.FIRST_EXCEPTION)
            self._names, self._segment = [], self._segment + 1
        while len(self._storing) + len(self._read) > MOST_UNDER_WAY:
            await self._settle(asyncio.FIRST_COMPLETED)
        sent = len(self._names)
        self._names.extend(chunk.name for chunk in self._read)
        last_bytes = self._read[-1].size_bytes if self._read else 0
        held = max(0, len(self._names) - 1) * CHUNK_BYTES + last_bytes
        claim = files.Claim(self.id, self._segment, self._group, tuple(self._names), held, sent)
        claimed = await self._uploads.submit(MEMBER, claim, files.Claimed)
        read, self._read = self._read, []
        for chunk, group in zip(read, claimed.groups[len(self._names) - len(read) :], strict=True):
            task = asyncio.create_task(self._keep(group, chunk))
            self._storing.add(task)
            task.add_done_callback(partial(self._stored, chunk.loan))

    def _stored(self, loan: Loan, _task: asyncio.Task[None]) -> None:
        loan.close()

    async def _keep(self, group: int, chunk: _Chunk) -> None:
        if await self._uploads.keep(group, chunk.name, chunk.loan.buffer, chunk.size_bytes):
            self.sent_bytes += chunk.size_bytes
