"""Chunks on their way to their holders, who answer in memory, and when the test says so."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Sequence
from typing import Any, cast

import pytest

from raftos.errors import NotReady
from raftos.files import replication
from raftos.files.groups import Groups
from raftos.files.peers import Chunk, Peers
from raftos.files.replication import QuorumWriter
from raftos.state.domains.files import GroupHolders

MEMBERS = ("a", "b", "c")
OWN = MEMBERS[0]


class Disks:
    """The disks of all holders; `answer(member)` is awaited before one has stored what it was sent."""

    own_id = OWN

    def __init__(self, answer: Callable[[str], Coroutine[Any, Any, None]]) -> None:
        self._answer = answer
        self.stored: dict[str, set[bytes]] = {member: set() for member in MEMBERS}
        self.failing: set[str] = set()

    async def present(self, group: int) -> GroupHolders:
        return GroupHolders(group, len(MEMBERS), MEMBERS, (), 1)

    of = present

    def ranked(self, candidates: Sequence[str], _turn: int) -> list[str]:
        return list(candidates)

    async def has(self, member: str, names: Collection[bytes]) -> set[bytes]:
        if member in self.failing:
            raise NotReady("this disk cannot be read")
        return self.stored[member] & set(names)

    async def keep_small(self, member: str, chunks: Sequence[Chunk]) -> None:
        await self._answer(member)
        self.stored[member] |= {name for name, _ in chunks}

    def spreading(self) -> QuorumWriter:
        return QuorumWriter(cast("Groups", self), cast("Peers", self))


def test_a_slow_holder_that_ends_with_its_substitute_does_no_harm(monkeypatch: pytest.MonkeyPatch) -> None:
    """More may have a chunk at the same moment than were needed."""
    monkeypatch.setattr(replication, "SLOW_S", 0.01)

    async def run() -> None:
        everybody = asyncio.Barrier(len(MEMBERS))

        async def answer(_member: str) -> None:
            await everybody.wait()

        disks = Disks(answer)
        await disks.spreading().keep_small(0, [b"content"])
        assert all(disks.stored.values())

    asyncio.run(run())


def test_a_member_whose_own_disk_fails_asks_the_others() -> None:
    """They may have a chunk or not; the upload goes on either way."""

    async def run() -> None:
        disks = Disks(lambda _member: asyncio.sleep(0))
        disks.failing.add(OWN)
        assert not await disks.spreading().is_new(0, b"name")
        assert await disks.spreading().lacking(0, [b"name"]) == {b"name"}

    asyncio.run(run())
