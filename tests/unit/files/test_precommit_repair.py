"""Re-replication before an upload's commit, concurrent with transfers between members."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import cast

from raftos.chunks.content import CHUNK_BYTES, name_of
from raftos.files.download import Downloads
from raftos.files.pools import BUFFERS
from raftos.files.replication import PreCommitRepair, QuorumWriter
from raftos.files.store import Store
from raftos.member.member import Member


class FakePeers:
    """Fake peers: one serves a chunk, and another stores it."""

    def __init__(self, content: bytes) -> None:
        self._content = content
        self.stored: list[bytes] = []

    async def read(self, _group: int, _name: bytes, _buffer: memoryview) -> bytes:
        return self._content

    async def keep(self, _group: int, _name: bytes, buffer: memoryview, size_bytes: int) -> None:
        self.stored.append(bytes(buffer[:size_bytes]))


def test_copy_does_not_wait_for_the_buffers_of_member_transfers(tmp_path: Path) -> None:
    """The peers may be waiting for this member in the same way, which would deadlock."""
    content = b"c" * CHUNK_BYTES
    others = FakePeers(content)

    async def run() -> None:
        store = Store(tmp_path, 0)
        taken = [await store.from_members.take() for _ in range(BUFFERS)]
        repair = PreCommitRepair(
            cast("Member", None), store, cast("QuorumWriter", others), cast("Downloads", others), None
        )
        async with asyncio.timeout(5):
            await repair._copy(2, [name_of(content)])
        for buffer in taken:
            store.from_members.give(buffer)
        await store.close()

    asyncio.run(run())
    assert others.stored == [content]
