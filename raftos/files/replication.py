"""Chunks to a majority of the members that hold their group, and nothing less.

As many holders are asked at once as are needed, this member first; the others fetch the chunk later, from
whoever has it, so that each member sends each byte about once. One that fails or takes long is passed over:
another holder is asked as well.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from typing import Any

from raftos.chunks.content import name_of
from raftos.errors import NoQuorum, NoSpace, RaftosError
from raftos.files.groups import Groups, majority
from raftos.files.peers import ASK_S, Chunk, Peers
from raftos.state.domains import files

SLOW_S = 2.0


class QuorumWriter:
    def __init__(self, groups: Groups, peers: Peers) -> None:
        self._groups = groups
        self._peers = peers

    async def lacking(self, group: int, names: Collection[bytes]) -> set[bytes]:
        """The chunks that fewer than a majority of the holders say they have now."""
        holders = await self._groups.present(group)
        most = majority(holders)
        have: Counter[bytes] = Counter()
        lack: Counter[bytes] = Counter()
        asked = {asyncio.ensure_future(self._peers.has(each, names)) for each in holders.holders}
        try:
            # It is over once no answer that is still to come could change anything.
            while asked and any(
                have[name] < most and lack[name] <= len(holders.holders) - most for name in names
            ):
                done, asked = await asyncio.wait(asked, timeout=ASK_S, return_when=asyncio.FIRST_COMPLETED)
                if not done:
                    break
                for answer in done:
                    found = set() if isinstance(answer.exception(), RaftosError) else answer.result()
                    have.update(found)
                    lack.update(name for name in names if name not in found)
        finally:
            await _end(asked)
        return {name for name in names if have[name] < most}

    async def is_new(self, group: int, name: bytes) -> bool:
        """Whether this member is to have a chunk and has it not: then hardly anybody has, and it is sent."""
        holders = (await self._groups.of(group)).holders
        with suppress(RaftosError):  # A disk that fails says nothing: the others are asked.
            return self._peers.own_id in holders and not await self._peers.has(self._peers.own_id, [name])
        return False

    async def keep(self, group: int, name: bytes, buffer: memoryview, size_bytes: int) -> None:
        """Have a chunk stored. Raises NoQuorum, NoSpace."""
        await self._keep(group, name[0], lambda member: self._peers.keep(member, name, buffer, size_bytes))

    async def keep_small(self, group: int, contents: Sequence[bytes]) -> None:
        """The same with short chunks together."""
        chunks: list[Chunk] = [(name_of(content), content) for content in contents]
        if chunks:
            await self._keep(group, chunks[0][0][0], lambda member: self._peers.keep_small(member, chunks))

    async def _keep(self, group: int, turn: int, send: Callable[[str], Awaitable[None]]) -> None:
        holders = await self._groups.present(group)
        missing = majority(holders)
        others = self._peers.ranked(holders.holders, turn)
        sending: set[asyncio.Future[None]] = set()
        errors: list[RaftosError] = []
        try:
            while missing > 0:  # Below 0 if a slow holder ends together with the one asked in its place.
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
            await _end(sending)


def _failure(group: files.GroupHolders, errors: Sequence[RaftosError]) -> RaftosError:
    """The reason why a chunk is not on enough disks."""
    last = f" (last: {errors[-1].message})" if errors else ""
    needed = f"{majority(group)} of the {len(group.holders)} members that keep this file have to store it"
    if any(isinstance(error, NoSpace) for error in errors):
        return NoSpace(f"{needed}, and a disk is full{last}; free some space there, or add a member")
    return NoQuorum(f"{needed}, and too few can{last}; try again in a moment")


async def _end(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel what nobody needs any more, and wait until it no longer reads the caller's memory."""
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks)
