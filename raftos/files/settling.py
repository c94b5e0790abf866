"""Before a file is made of an upload: what it sent is on a majority of those who hold it by now.

A chunk counts as stored with a majority of the holders of that moment, and the others fetch it only once its
segment is finished. If members were replaced while the upload went on, one copy may be left: so it is copied
first, and the file acknowledged then. `python -m tests.simulation.chunks --without again` shows why.

A commit with a chunk that no member has is rejected here, because the replicated state cannot see disks.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress

from raftos.chunks.disk import SMALL_BYTES
from raftos.errors import Conflict, NotFound, NotReady, RaftosError
from raftos.files.download import Downloads
from raftos.files.peers import Peers
from raftos.files.pools import abandon
from raftos.files.replication import QuorumWriter
from raftos.files.store import Store
from raftos.member.member import Member
from raftos.member.proposer import Write
from raftos.state.command import Command
from raftos.state.domains import files
from raftos.state.domains.files.queries import claimed_chunks, moved_chunks

AT_ONCE = 3
MOST_RESUMABLE = 256


class PreCommitRepair:
    def __init__(
        self, member: Member, store: Store, spreading: QuorumWriter, downloads: Downloads, peers: Peers
    ) -> None:
        self._peers = peers
        self._verified: dict[bytes, int] = {}
        """By upload, the chunks found before a check timed out. A retried commit continues from there."""
        self._member = member
        self._store = store
        self._spreading = spreading
        self._downloads = downloads

    async def settle(self, commit: Command, batch: Sequence[Write], deadline: float) -> None:
        """Have enough copies of an upload's chunks. Raises RaftosError; what was copied then stays."""
        assert isinstance(commit, files.Commit | files.CommitMany | files.Part)
        upload = commit.upload
        await self._member.consensus.read_barrier(deadline)
        _, (names, moved) = await self._member.read_at_once(
            lambda db: (claimed_chunks(db, upload), moved_chunks(db, upload))
        )
        for _, command in batch:  # These claims are not in the state yet.
            if isinstance(command, files.Claim | files.ClaimMany) and command.upload == upload:
                names += command.hashes
        if isinstance(commit, files.CommitMany):
            names = [names[each.chunk] for each in commit.files if each.chunk < len(names)]
        try:
            async with asyncio.timeout(deadline - time.monotonic()):
                await self._require_sent(upload, names)
                await self._copy_lacking(moved)
        except TimeoutError:
            raise NotReady("the chunks of this upload are still being checked or copied; retry") from None

    async def _require_sent(self, upload: bytes, names: Sequence[bytes]) -> None:
        """Raises Conflict if no member has one of the chunks."""
        for start in range(self._verified.get(upload, 0), len(names), files.MAX_CHUNKS):
            if start:
                if upload not in self._verified and len(self._verified) >= MOST_RESUMABLE:
                    del self._verified[next(iter(self._verified))]
                self._verified[upload] = start
            for name in await self._unconfirmed(set(names[start : start + files.MAX_CHUNKS])):
                await self._require_readable(name)
        self._verified.pop(upload, None)

    async def _require_readable(self, name: bytes) -> None:
        """Raises Conflict, or NotReady if a member that does not answer may have the chunk.

        `stores.has` hides a chunk while garbage collection examines it; a read does not.
        """
        failure = ""
        async with self._store.from_clients.buffer() as buffer:
            for member in self._peers.ranked(await self._peers.everyone()):
                try:
                    await self._peers.read(member, name, buffer)
                except RaftosError as error:
                    failure = failure if isinstance(error, NotFound) else error.message
                else:
                    return
        if failure:
            raise NotReady(f"no reachable member has chunk {name.hex()} of this upload ({failure})")
        raise Conflict(f"chunk {name.hex()} was claimed but not sent; send it, then commit")

    async def _unconfirmed(self, names: set[bytes]) -> set[bytes]:
        """The chunks that no member reports having."""
        with suppress(OSError):  # Usually this disk has them all, and no request is needed.
            names = names - await self._store.run(self._store.disk.has, names)
        if not names:
            return names
        members = await self._peers.everyone()
        asked = [asyncio.ensure_future(self._peers.has(each, names)) for each in members]
        try:
            for answer in asyncio.as_completed(asked):
                with suppress(RaftosError):
                    names = names - await answer
                if not names:
                    return names
        finally:
            for task in asked:
                abandon(task)
        return names

    async def _copy_lacking(self, moved: Mapping[int, Sequence[bytes]]) -> None:
        for group, names in moved.items():
            for start in range(0, len(names), files.MAX_CHUNKS):
                lacking = await self._spreading.lacking(group, set(names[start : start + files.MAX_CHUNKS]))
                await self._copy(group, sorted(lacking))

    async def _copy(self, group: int, names: Sequence[bytes]) -> None:
        turns = asyncio.Semaphore(AT_ONCE)

        async def copy(name: bytes) -> None:
            # As an upload has: with memory for what members send, two of them could wait for each other.
            async with turns, self._store.from_clients.buffer() as buffer:
                content = await self._downloads.read(group, name, buffer)
                if len(content) < SMALL_BYTES:
                    await self._spreading.keep_small(group, [bytes(content)])
                    return
                if not isinstance(content, memoryview):
                    buffer[: len(content)] = content
                await self._spreading.keep(group, name, buffer, len(content))

        await asyncio.gather(*map(copy, names))
