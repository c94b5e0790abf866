"""The worker that moves chunks between the tiers, and what it reports about their disks."""

import os
import threading
from contextlib import asynccontextmanager, closing

import pytest

from raftos.chunks.cold import ColdTier
from raftos.chunks.content import CHUNK_BYTES, name_of
from raftos.chunks.space import Space
from raftos.chunks.tiered import TieredDisk
from raftos.errors import NoSpace, RaftosError
from raftos.files import tiering
from tests.unit.chunks.tiers import ALWAYS, BUFFERS, CONTENT, NAME, OWNER, keep, opened, tiers_of
from tests.waiting import until


@pytest.mark.real_time
async def test_hung_cold_disk_is_reported(tmp_path, monkeypatch):
    responds = threading.Event()
    with opened(tmp_path) as disk:
        monkeypatch.setattr(tiering, "HUNG_S", 0.2)
        monkeypatch.setattr(tiering, "CHECK_S", 0.01)
        monkeypatch.setattr("raftos.chunks.cold.space_of", lambda _: responds.wait() and Space(10**9, 10**9))
        worker = tiering.TierWorker(disk, ALWAYS, pytest.fail)
        worker.start(pytest.fail)
        try:
            await until(lambda: "does not respond" in worker.report().problem)
            responds.set()
            await until(lambda: not worker.report().problem)
        finally:
            responds.set()
            await worker.stop()


def test_full_hot_disk_expects_room_only_while_chunks_can_move(tmp_path, monkeypatch):
    monkeypatch.setattr("raftos.chunks.cold.ColdTier.capacity_bytes", 10**9)
    monkeypatch.setattr("raftos.chunks.tiered.space_of", lambda _: Space(10**9, 0))
    with opened(tmp_path) as disk:
        keep(disk)
        assert disk.is_making_room()
        disk.demote(NAME, ALWAYS)
        assert not disk.is_making_room()
        keep(disk)
        (unknown := tmp_path / "cold" / f"raftos-cold-{0:016}").mkdir()
        monkeypatch.setattr("raftos.chunks.cold.space_of", lambda _: Space(10**9, CHUNK_BYTES))
        disk.cold.refresh()
        assert not disk.is_making_room()
        assert unknown.name in disk.cold.problem


@pytest.fixture
def working(monkeypatch):
    """Runs a worker on a disk that looks empty. Chunks become cold after an hour."""
    monkeypatch.setattr(tiering, "CHECK_S", 0.01)
    monkeypatch.setattr("raftos.chunks.tiered.space_of", lambda _: Space(10**9, 10**9))

    @asynccontextmanager
    async def run(disk, on_damage=pytest.fail):
        worker = tiering.TierWorker(disk, 3600, on_damage)
        worker.start(lambda: None)
        try:
            yield worker
        finally:
            await worker.stop()

    return run


def without_cold_dir(folder):
    """A disk whose only chunk is in a cold tier that is no longer configured."""
    with opened(folder) as disk:
        keep(disk)
        disk.demote(NAME, ALWAYS)
    return closing(TieredDisk(folder / "hot", BUFFERS, 0, ColdTier(folder / "hot", None, OWNER)))


@pytest.mark.real_time
async def test_only_old_and_intact_chunks_are_demoted(tmp_path, working):
    recent, broken = CONTENT[1:], CONTENT[2:]
    damaged = []
    with opened(tmp_path) as disk:
        for content in (CONTENT, recent, broken):
            keep(disk, content)
        next(tmp_path.rglob(name_of(broken).hex())).write_bytes(broken[::-1])
        for read_s, name in enumerate([name_of(broken), NAME]):
            os.utime(next(tmp_path.rglob(name.hex())), (read_s, read_s))
        async with working(disk, damaged.append) as worker:
            await until(lambda: tiers_of(tmp_path) == ["cold"])
            assert await worker.warm([NAME, name_of(recent)]) == len(CONTENT)
        assert damaged == [name_of(broken)]
        assert [tiers_of(tmp_path, name_of(each)) for each in (CONTENT, recent, broken)] == [["hot"]] * 3


@pytest.mark.real_time
async def test_drain_waits_for_room_on_the_hot_disk(tmp_path, working):
    with without_cold_dir(tmp_path) as disk:
        disk.floor_bytes = 2**60
        async with working(disk) as worker:
            await until(lambda: "cannot move" in worker.report().problem)
            assert tiers_of(tmp_path) == ["cold"]
            disk.floor_bytes = 0
            await until(lambda: worker.report() is None)
        assert tiers_of(tmp_path) == ["hot"]
        assert disk.read(NAME, BUFFERS.take()) == CONTENT


@pytest.mark.real_time
async def test_unmounted_cold_disk_does_not_count_as_drained(tmp_path, working):
    with without_cold_dir(tmp_path) as disk:
        (tmp_path / "cold").rename(tmp_path / "unmounted")
        async with working(disk) as worker:
            await until(lambda: "offline" in worker.report().problem)
            with pytest.raises(OSError, match="offline"):
                await worker._drain()
            with pytest.raises(RaftosError, match="offline"):
                await worker.warm([NAME])
            (tmp_path / "unmounted").rename(tmp_path / "cold")
            await until(lambda: worker.report() is None)
        assert tiers_of(tmp_path) == ["hot"]


def test_chunk_stays_hot_if_the_cold_disk_is_full(tmp_path, monkeypatch):
    with opened(tmp_path) as disk:
        keep(disk)
        monkeypatch.setattr("raftos.chunks.cold.space_of", lambda _: Space(10**9, 1000))
        with pytest.raises(NoSpace):
            disk.demote(NAME, ALWAYS)
        assert tiers_of(tmp_path) == ["hot"]


@pytest.mark.real_time
async def test_chunk_that_is_read_stays_cold_until_it_fits(tmp_path):
    with opened(tmp_path) as disk:
        keep(disk)
        disk.demote(NAME, ALWAYS)
        worker = tiering.TierWorker(disk, 3600, pytest.fail)
        try:
            for floor_bytes, tier in ((2**60, "cold"), (0, "hot")):
                disk.floor_bytes = floor_bytes
                worker.note_read(NAME)
                await worker._promote()
                assert tiers_of(tmp_path) == [tier]
        finally:
            await worker.stop()


@pytest.mark.slow
@pytest.mark.real_time
async def test_crowded_hot_disk_ends_the_pause_between_scans(tmp_path, working, monkeypatch):
    monkeypatch.setattr(tiering, "SCAN_REST", 10**9)
    monkeypatch.setattr(ColdTier, "capacity_bytes", 10**9)
    with opened(tmp_path) as disk:
        disk.hot_bytes = -1
        async with working(disk):
            await until(lambda: disk.hot_bytes >= 0)  # The first scan has found no chunk.
            keep(disk)
            monkeypatch.setattr("raftos.chunks.tiered.space_of", lambda _: Space(10**9, 0))
            await until(lambda: tiers_of(tmp_path) == ["cold"])
