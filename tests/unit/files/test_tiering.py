"""What a member reports about a cold disk that hangs or is full."""

import threading

import pytest

from raftos.chunks.content import CHUNK_BYTES
from raftos.chunks.space import Space
from raftos.files import tiering
from tests.unit.chunks.test_tiered import ALWAYS, NAME, keep, opened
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
