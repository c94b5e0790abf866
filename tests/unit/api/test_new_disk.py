"""A member with a new disk fetches its replicas before it reports ready."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Collection
from pathlib import Path

import pytest

from raftos.chunks.content import name_of
from raftos.client.contexts import Target
from raftos.files.manager import Files
from raftos.levels import LEVEL
from raftos.state.domains import files, members
from tests.unit.api.file_server import URL
from tests.unit.api.harness import TOKEN, Api


async def place(api: Api, *holders: str) -> None:
    """Assign all placement groups to these members."""
    known = {each.group: each.revision for each in (await api.files.groups.ask(files.Groups())).items}
    placings = [files.Placing(group, known.get(group, 0), holders) for group in range(files.GROUPS)]
    for start in range(0, files.GROUPS, files.MAX_PLACED):
        await api.member.submit_own(files.Place(tuple(placings[start : start + files.MAX_PLACED])), 1e9)


async def register(api: Api) -> None:
    """Register both members with the first one's endpoint; the second has no API of its own."""
    for name in ("n1", "n2"):
        endpoint = f"http://127.0.0.1:{api.port}"
        known = members.Register(f"id-{name}", name, endpoint, "127.0.0.1:1", "1", LEVEL)
        await api.member.submit_own(known, 1e9)


def start_store(api: Api, folder: Path) -> Files:
    """Start the second member's file store in `folder`."""
    access = Target((f"http://127.0.0.1:{api.port}",), TOKEN)
    disk = Files(api.members["n2"], folder, access, floor_bytes=0)
    disk.start()
    return disk


def test_new_disk_is_filled_before_its_member_is_ready(tmp_path: Path) -> None:
    """It is not ready before it has an assignment, or after a restart with partial data."""

    async def scenario() -> None:
        async with Api(tmp_path, names=["n1", "n2"], keeps_files=True) as api:
            await register(api)
            await place(api, "id-n1")
            assert (await api.request("PUT", f"{URL}/a", b"content")).status == 200
            await place(api, "id-n1", "id-of-a-member-that-was-removed")
            disk = start_store(api, tmp_path / "new")
            await asyncio.sleep(1)
            assert disk.startup.waits_for
            await disk.store.keep_small([(name_of(b"half"), b"half")])
            await disk.stop()
            disk = start_store(api, tmp_path / "new")
            assert disk.startup.waits_for
            await place(api, "id-n1", "id-n2")
            for _ in range(200):
                await asyncio.sleep(0.05 if disk.startup.waits_for else 0)
            assert not disk.startup.waits_for
            assert await disk.store.has([name_of(b"content")])
            await disk.stop()

    asyncio.run(scenario())


@pytest.mark.slow
def test_lost_chunks_do_not_block_the_repair_of_others(tmp_path: Path) -> None:
    """Small chunks are fetched in batches, and the first batch may contain only lost ones."""
    contents = [random.Random(seed).randbytes(60_000) for seed in range(60)]
    there = {name_of(content): content for content in contents[55:]}

    async def scenario() -> None:
        async with Api(tmp_path, names=["n1", "n2"], keeps_files=True) as api:
            await register(api)
            await place(api, "id-n1")
            await api.files.store.keep_small([(name_of(content), content) for content in contents])
            for number, content in enumerate(contents):
                upload = number.to_bytes(files.UPLOAD_BYTES, "big")
                claim = files.Claim(upload, 0, 2, (name_of(content),), len(content))
                await api.member.submit_own(claim, 1e9)
                commit = files.Commit(upload, f"/{number}", len(content), "0" * 64)
                await api.member.submit_own(commit, 1e9)
            api.files.store.disk.remove([name_of(content) for content in contents[:55]])
            disk = start_store(api, tmp_path / "new")
            await place(api, "id-n1", "id-n2")
            await _wait_for(disk, there)
            await disk.stop()

    asyncio.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize(("size_bytes", "claimed_bytes"), [(70_000, 99_000), (files.CHUNK_BYTES, 10)])
def test_chunk_is_replicated_despite_a_wrong_claimed_size(
    tmp_path: Path, size_bytes: int, claimed_bytes: int
) -> None:
    """A client that lies about a size must not cost other files their replicas."""
    content = random.Random(1).randbytes(size_bytes)

    async def scenario() -> None:
        async with Api(tmp_path, names=["n1", "n2"], keeps_files=True) as api:
            await register(api)
            await place(api, "id-n1")
            upload = bytes(files.UPLOAD_BYTES)
            await api.member.submit_own(files.Claim(upload, 0, 2, (name_of(content),), claimed_bytes), 1e9)
            assert (await api.request("PUT", f"{URL}/truth", content)).status == 200
            await api.member.submit_own(files.Commit(upload, "/lie", claimed_bytes, "0" * 64), 1e9)
            disk = start_store(api, tmp_path / "new")
            await place(api, "id-n1", "id-n2")
            await _wait_for(disk, {name_of(content)})
            await disk.stop()

    asyncio.run(scenario())


async def _wait_for(disk: Files, names: Collection[bytes]) -> None:
    for _ in range(100):
        copied = await disk.store.has(names)
        await asyncio.sleep(0.05 if len(copied) < len(names) else 0)
    assert copied == set(names)


def test_store_enrolls_again_after_it_was_withdrawn(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The planner withdraws a store that enrolled before its member registered."""
    monkeypatch.setattr("raftos.files.manager.ENROLL_CHECK_S", 0.01, raising=False)

    async def scenario() -> None:
        async with Api(tmp_path, names=["n1", "n2"], keeps_files=True) as api, asyncio.timeout(5):
            for _ in range(2):
                while not (await api.files.groups.ask(files.Stores())).items:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
                await api.member.submit_own(files.Withdraw("id-n1"), 1e9)
                await asyncio.sleep(0.1)
                if not api.member.roster.records():
                    assert not (await api.files.groups.ask(files.Stores())).items
                    await register(api)

    asyncio.run(scenario())
