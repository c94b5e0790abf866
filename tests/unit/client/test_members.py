"""`client.members` and `client.snapshot` against the real API of three members."""

from __future__ import annotations

import io
import random
import stat
from pathlib import Path

import pytest

from raftos.client import AsyncClient
from raftos.consensus.memory import MemoryCluster
from raftos.errors import Conflict, InvalidInput, NoQuorum, NotFound, RaftosError

pytestmark = [pytest.mark.timeout(30), pytest.mark.usefixtures("cluster")]


async def test_members_are_added_promoted_and_removed() -> None:
    """Each method is idempotent and reports whether it changed anything."""
    async with AsyncClient() as client:
        where = {"peer_address": "127.0.0.1:4104", "endpoint": "http://127.0.0.1:4004"}
        for _ in range(2):
            joined = await client.members.add("id4", "n4", role="learner", **where)
        membership = await client.members.show()
        assert joined.items == membership.items
        assert [(item.name, item.role) for item in membership.items][-1] == ("n4", "learner")
        assert [(await client.members.promote("n4")).changed for _ in range(2)] == [True, False]
        assert [(await client.members.remove("n4")).changed for _ in range(2)] == [True, False]
        assert [member.name for member in await client.members.list()] == ["n1", "n2", "n3"]
        with pytest.raises(NotFound):
            await client.members.promote("nobody")
        with pytest.raises(Conflict, match="removed"):
            await client.members.add("id4", "n4", **where)  # type: ignore[arg-type]


async def test_remove_learns_the_other_endpoints_first(cluster: list[str]) -> None:
    """The client's only endpoint may be the member that is removed."""
    async with AsyncClient(cluster[:1]) as client:
        with pytest.raises(NotFound):
            await client.members.remove("nobody")
        assert len(client.members._core.open_pool()) == len(cluster)


async def test_snapshot_replaces_its_file_atomically(tmp_path: Path) -> None:
    """The file has mode 0600, and progress runs from zero to its size."""
    file = tmp_path / "backup"
    file.write_text("the one before")
    seen: list[tuple[int, int]] = []
    async with AsyncClient() as client:
        await client.kv.put("a", random.Random(1).randbytes(300_000))
        saved = await client.snapshot.save(file, progress=lambda *progress: seen.append(progress))
    assert file.stat().st_size == saved.size_bytes > 300_000
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert seen[0] == (0, saved.size_bytes)
    assert seen[-1] == (saved.size_bytes, saved.size_bytes)
    assert not file.with_name("backup.raftos.part").exists()


async def test_snapshot_without_quorum_keeps_old_file_but_stale_works(
    tmp_path: Path, memory_cluster: MemoryCluster
) -> None:
    file = tmp_path / "backup"
    file.write_text("the one before")
    for name in ("n2", "n3"):
        memory_cluster.cut(name)
    async with AsyncClient(timeout_s=0.5) as client:
        with pytest.raises(NoQuorum):
            await client.snapshot.save(file)
        assert file.read_text() == "the one before"
        assert not file.with_name("backup.raftos.part").exists()
        memory = io.BytesIO()
        saved = await client.snapshot.save(memory, stale=True)
        assert len(memory.getvalue()) == saved.size_bytes


async def test_a_snapshot_is_checked_before_it_replaces_the_old_one(tmp_path: Path) -> None:
    """`check` gets the complete part file; if it raises, the old file is unchanged."""
    file = tmp_path / "backup"
    file.write_text("the one before")
    seen: list[tuple[str, int, str]] = []

    def look(part: Path) -> None:
        seen.append((part.name, part.stat().st_size, file.read_text()))

    def refuse(part: Path) -> None:
        look(part)
        raise RaftosError("it is damaged")

    async with AsyncClient() as client:
        with pytest.raises(RaftosError, match="it is damaged"):
            await client.snapshot.save(file, check=refuse)
        assert not file.with_name("backup.raftos.part").exists()
        assert file.read_text() == "the one before"
        saved = await client.snapshot.save(file, check=look)
        with pytest.raises(InvalidInput, match="path"):
            await client.snapshot.save(io.BytesIO(), check=look)
    assert seen == [("backup.raftos.part", saved.size_bytes, "the one before")] * 2
    assert file.stat().st_size == saved.size_bytes


async def test_snapshot_is_not_written_to_a_leftover_part_file(tmp_path: Path) -> None:
    """A leftover part file may be world-readable and still open, so it must not be reused."""
    left = tmp_path / "backup.raftos.part"
    left.write_text("left")
    left.chmod(0o644)
    with left.open("rb") as opened:
        async with AsyncClient() as client:
            await client.snapshot.save(tmp_path / "backup")
        assert opened.read() == b"left"
