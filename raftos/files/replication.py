"""Writes chunks to a majority of their replica nodes, and confirms that before a commit.

A chunk is sent concurrently to just enough replica nodes, starting with this member. The rest fetch it later
from any replica, so each member sends each byte about once. If a replica node fails or is slow, the chunk is
sent to another as well.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any

from raftos.chunks.content import name_of
from raftos.chunks.disk import SMALL_BYTES
from raftos.errors import Conflict, NoQuorum, NoSpace, NotFound, NotReady, RaftosError
from raftos.files.download import Downloads
from raftos.files.groups import Groups, majority
from raftos.files.peers import ASK_S, Chunk, Peers
from raftos.files.pools import abandon
from raftos.files.store import Store
from raftos.member.member import Member
from raftos.member.requests.proposer import Write
from raftos.state.command import Command
from raftos.state.domains import files, inodes
from raftos.state.domains.files.queries import claimed_chunks, has_second_segment, moved_chunks

SLOW_S = 2.0
VERIFY_S = 2.0
"""Sole replicas that cannot be read within this time are sent again."""
REPLACE_S = 6.0
"""How long an upload waits for the leader to replace replica nodes whose disks are full."""
REPLACE_POLL_S = 0.3


class QuorumWriter:
    def __init__(self, groups: Groups, peers: Peers) -> None:
        self._groups = groups
        self._peers = peers

    async def lacking(self, group: int, names: Collection[bytes]) -> set[bytes]:
        """The chunks that are not confirmed by a majority of the placement group's current replica nodes."""
        return await self._lacking_on(await self._groups.present(group), names)

    async def to_send(self, group: int, names: Collection[bytes]) -> set[bytes]:
        """The lacking chunks, and those that an upload has claimed and whose only replica is damaged.

        Unclaimed chunks are not read, or a sync would read all its unchanged files.
        """
        holders = await self._groups.present(group)
        lacking = await self._lacking_on(holders, names)
        if len(holders.holders) == 1 and (reused := set(names) - lacking):
            sizes = await self._groups.uploading(reused)
            try:
                async with asyncio.timeout(VERIFY_S):
                    lacking.update(await self._peers.unreadable(holders.holders[0], sizes))
            except (RaftosError, TimeoutError):
                lacking.update(sizes)
        return lacking

    async def _lacking_on(self, holders: files.GroupHolders, names: Collection[bytes]) -> set[bytes]:
        """Return the chunks that a majority of these replica nodes does not confirm."""
        quorum = majority(holders)
        have: Counter[bytes] = Counter()
        lack: Counter[bytes] = Counter()
        pending = {asyncio.ensure_future(self._peers.has(each, names)) for each in holders.holders}
        try:
            # Stop once the outstanding responses cannot change the result.
            while pending and any(
                have[name] < quorum and lack[name] <= len(holders.holders) - quorum for name in names
            ):
                done, pending = await asyncio.wait(
                    pending, timeout=ASK_S, return_when=asyncio.FIRST_COMPLETED
                )
                if not done:
                    break
                for response in done:
                    found = set() if isinstance(response.exception(), RaftosError) else response.result()
                    have.update(found)
                    lack.update(name for name in names if name not in found)
        finally:
            await _cancel_and_wait(pending)
        return {name for name in names if have[name] < quorum}

    async def is_new(self, group: int, name: bytes) -> bool:
        """Whether this member is a replica node for the chunk but lacks it, so that it is probably new."""
        holders = (await self._groups.of(group)).holders
        # If the local disk fails, the caller checks with the other replica nodes.
        with suppress(RaftosError):
            return self._peers.own_id in holders and not await self._peers.has(self._peers.own_id, [name])
        return False

    async def keep(self, group: int, name: bytes, buffer: memoryview, size_bytes: int) -> None:
        """Store a chunk on a majority of its placement group's replica nodes. Raises NoQuorum, NoSpace."""
        await self._keep(group, name[0], lambda member: self._peers.keep(member, name, buffer, size_bytes))

    async def keep_small(self, group: int, contents: Sequence[bytes]) -> None:
        """Store small chunks on a majority of their replica nodes. Raises NoQuorum, NoSpace."""
        chunks: list[Chunk] = [(name_of(content), content) for content in contents]
        if chunks:
            await self._keep(group, chunks[0][0][0], lambda member: self._peers.keep_small(member, chunks))

    async def keep_small_on(self, holders: files.GroupHolders, chunks: Sequence[Chunk]) -> None:
        """Store small chunks on a majority of these replica nodes, which may be outdated."""
        await self._keep_on(holders, chunks[0][0][0], lambda member: self._peers.keep_small(member, chunks))

    async def _keep(self, group: int, turn: int, send: Callable[[str], Awaitable[None]]) -> None:
        """Write to a majority of a group's current replica nodes, and wait for full ones to be replaced."""
        until_s = time.monotonic() + REPLACE_S
        while True:
            holders = await self._groups.present(group)
            try:
                return await self._keep_on(holders, turn, send)
            except NoSpace:
                can_move = await self._groups.room.request_other_holder(group, holders.holders)
                if not can_move or time.monotonic() > until_s:
                    raise
            await asyncio.sleep(REPLACE_POLL_S)

    async def _keep_on(
        self, holders: files.GroupHolders, turn: int, send: Callable[[str], Awaitable[None]]
    ) -> None:
        """Call `send` for replica nodes until a majority has succeeded. Raises NoQuorum, NoSpace."""
        missing = majority(holders)
        others = self._peers.ranked(holders.holders, turn)
        sending: set[asyncio.Future[None]] = set()
        errors: list[RaftosError] = []
        try:
            # The count of acknowledgements still needed goes negative if a slow replica node and its
            # substitute finish together.
            while missing > 0:
                while others and len(sending) < missing:
                    sending.add(asyncio.ensure_future(send(others.pop(0))))
                if len(sending) < missing:
                    raise _failure(holders, errors)
                done, sending = await asyncio.wait(
                    sending, timeout=SLOW_S, return_when=asyncio.FIRST_COMPLETED
                )
                if not done and others:
                    sending.add(asyncio.ensure_future(send(others.pop(0))))
                for each in done:
                    error = each.exception()
                    if error is None:
                        missing -= 1
                    elif isinstance(error, RaftosError):
                        errors.append(error)
                    else:
                        raise error
        finally:
            await _cancel_and_wait(sending)


def _failure(group: files.GroupHolders, errors: Sequence[RaftosError]) -> RaftosError:
    """The error for a chunk that did not reach a majority of its replica nodes."""
    last = f" (last: {errors[-1].message})" if errors else ""
    needed = f"{majority(group)} of the {len(group.holders)} replicas of this file must store it"
    if any(isinstance(error, NoSpace) for error in errors):
        advice = "free some space with `raftos fs rm` and `raftos fs purge`, or add a member"
        return NoSpace(f"{needed}, and a disk is full{last}; {advice}")
    return NoQuorum(f"{needed}, and too few are available{last}; try again in a moment")


async def _cancel_and_wait(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel the tasks, and wait until they have stopped reading the caller's buffer."""
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks)


# Repair before an upload commits. A chunk counts as stored once a majority of its replica nodes at that time
# have it; the rest fetch it only when its segment (a run of up to 400 chunks) is finished. If replica nodes
# were replaced during the upload, a single replica may be left, so the chunk is copied again before the
# commit. A commit with a chunk that no member has is rejected here, because the replicated state cannot see
# disks.

MAX_CONCURRENT_COPIES = 3
MAX_RESUMABLE = 256


class PreCommitRepair:
    def __init__(
        self, member: Member, store: Store, quorum_writer: QuorumWriter, downloads: Downloads, peers: Peers
    ) -> None:
        self._peers = peers
        self._verified: dict[bytes, int] = {}
        """By upload id, how many chunks were verified before a timeout. A retried commit resumes there."""
        self._member = member
        self._store = store
        self._quorum_writer = quorum_writer
        self._downloads = downloads

    async def ensure_replicas(self, commit: Command, batch: Sequence[Write], deadline: float) -> None:
        """Ensure that an upload's chunks have enough replicas. Raises RaftosError; a retry resumes."""
        assert isinstance(commit, files.Commit | files.CommitMany | files.Part | inodes.SaveInode)
        upload = commit.upload
        await self._member.consensus.read_barrier(deadline)

        def read(db: sqlite3.Connection) -> tuple[list[bytes], dict[int, list[bytes]]]:
            return claimed_chunks(db, upload), moved_chunks(db, upload)

        if self._member.read_now(lambda db: has_second_segment(db, upload)):
            _, (names, moved) = await self._member.read_at_once(read)
        else:
            names, moved = self._member.read_now(read)
        # Include the chunks that the upload declares in this same batch, which the state does not have yet.
        for _, command in batch:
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
        """Check that some member has each chunk of an upload. Raises Conflict otherwise."""
        for start in range(self._verified.get(upload, 0), len(names), files.MAX_CHUNKS):
            if start:
                if upload not in self._verified and len(self._verified) >= MAX_RESUMABLE:
                    del self._verified[next(iter(self._verified))]
                self._verified[upload] = start
            for name in await self._unconfirmed(set(names[start : start + files.MAX_CHUNKS])):
                await self._require_readable(name)
        self._verified.pop(upload, None)

    async def _require_readable(self, name: bytes) -> None:
        """Check that some member can read the chunk.

        Raises Conflict if none can, or NotReady if an unresponsive member may have it. This reads the chunk,
        because `stores.has` hides a chunk while garbage collection examines it.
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
        pending = [asyncio.ensure_future(self._peers.has(each, names)) for each in members]
        try:
            for response in asyncio.as_completed(pending):
                with suppress(RaftosError):
                    names = names - await response
                if not names:
                    return names
        finally:
            for task in pending:
                abandon(task)
        return names

    async def _copy_lacking(self, moved: Mapping[int, Sequence[bytes]]) -> None:
        """Copy each chunk, given by placement group, that a majority of its replica nodes is missing."""
        for group, names in moved.items():
            for start in range(0, len(names), files.MAX_CHUNKS):
                lacking = await self._quorum_writer.lacking(
                    group, set(names[start : start + files.MAX_CHUNKS])
                )
                await self._copy(group, sorted(lacking))

    async def _copy(self, group: int, names: Sequence[bytes]) -> None:
        """Read chunks from any member, and store them on a majority of a group's replica nodes."""
        slots = asyncio.Semaphore(MAX_CONCURRENT_COPIES)

        async def copy(name: bytes) -> None:
            # Take the buffer from the pool for client uploads. If it came from the pool for member transfers,
            # two members could deadlock waiting for each other's buffers.
            async with slots, self._store.from_clients.buffer() as buffer:
                content = await self._downloads.read(group, name, buffer)
                if len(content) < SMALL_BYTES:
                    await self._quorum_writer.keep_small(group, [bytes(content)])
                    return
                if not isinstance(content, memoryview):
                    buffer[: len(content)] = content
                await self._quorum_writer.keep(group, name, buffer, len(content))

        await asyncio.gather(*map(copy, names))
