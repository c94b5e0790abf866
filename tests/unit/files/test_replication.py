"""Quorum writes of chunks, against in-memory holders whose timing the test controls."""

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
    """The fake disks of all holders. A write completes after `answer(member)` has been awaited."""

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

    def quorum_writer(self) -> QuorumWriter:
        return QuorumWriter(cast("Groups", self), cast("Peers", self))


def test_slow_holder_and_its_substitute_may_finish_together(monkeypatch: pytest.MonkeyPatch) -> None:
    """More holders than needed may then acknowledge at the same moment."""
    monkeypatch.setattr(replication, "SLOW_S", 0.01)

    async def run() -> None:
        everybody = asyncio.Barrier(len(MEMBERS))

        async def answer(_member: str) -> None:
            await everybody.wait()

        disks = Disks(answer)
        await disks.quorum_writer().keep_small(0, [b"content"])
        assert all(disks.stored.values())

    asyncio.run(run())


def test_local_disk_failure_falls_back_to_other_holders() -> None:

    async def run() -> None:
        disks = Disks(lambda _member: asyncio.sleep(0))
        disks.failing.add(OWN)
        assert not await disks.quorum_writer().is_new(0, b"name")
        assert await disks.quorum_writer().lacking(0, [b"name"]) == {b"name"}

    asyncio.run(run())
