"""Moves between the hot and the cold tier, on real directories."""

import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from raftos.chunks.cold import ColdTier
from raftos.chunks.cold_owner import ColdOwner
from raftos.chunks.content import Damaged, Missing, name_of
from raftos.common.cold_record import RECORD_FILE
from raftos.errors import NoSpace, StartupError
from tests.unit.chunks.tiers import ALWAYS, BUFFERS, CONTENT, NAME, OWNER, keep, opened, tiers_of
from tests.unit.filling import full_disk


@pytest.fixture(autouse=True)
def ignore_host_disk_usage(monkeypatch):
    monkeypatch.setattr("raftos.chunks.tiered.PROMOTE_BELOW", 1.0)


@pytest.fixture
def disk(tmp_path):
    with opened(tmp_path) as found:
        keep(found)
        yield found


@pytest.mark.parametrize("content", [CONTENT, b"text" * 50_000], ids=["plain", "compressed"])
def test_chunk_is_found_in_either_tier(disk, tmp_path, content):
    name = name_of(content)
    keep(disk, content)
    disk.cold.count(name[0])
    for move, tier in ((disk.demote, "cold"), (disk.warm, "hot"), (disk.demote, "cold")):
        assert move(name, ALWAYS) == len(content)
        assert disk.read(name, BUFFERS.take()) == content
        assert disk.has([name]) == {name}
        assert disk.names(name[0]) == [name]
        assert tiers_of(tmp_path, name) == [tier]
        assert bool(disk.cold.size_bytes) == (tier == "cold")
    disk.remove([name])
    assert tiers_of(tmp_path, name) == []
    assert disk.cold.size_bytes == 0


def test_read_after_the_scan_prevents_demotion(disk, tmp_path):
    os.utime(next(tmp_path.rglob(NAME.hex())), (0, time.time() - 1000))
    keep(disk, CONTENT[1:])
    [oldest] = disk.scan(1)
    assert oldest.name == NAME
    disk.warm(NAME, 10)
    assert disk.demote(NAME, oldest.read_s) == 0


class Crash(BaseException):
    pass


def crash_at(patch, step):
    """From this step on no system call has an effect, not even those of cleanup code."""
    steps = count()

    def guarded(call):
        def run(*arguments, **options):
            if next(steps) >= step:
                raise Crash
            return call(*arguments, **options)

        return run

    for name in ("open", "pwrite", "ftruncate", "fdatasync", "fsync", "mkdir", "replace", "unlink"):
        patch.setattr(os, name, guarded(getattr(os, name)))


@pytest.mark.slow
@pytest.mark.parametrize("move", ["demote", "warm"])
def test_crash_at_any_step_of_a_move_loses_nothing(tmp_path, move):
    outcomes = set()
    for step in count():
        folder = tmp_path / str(step)
        with opened(folder) as disk, pytest.MonkeyPatch.context() as patch:
            keep(disk)
            if move == "warm":
                disk.demote(NAME, ALWAYS)
            crash_at(patch, step)
            try:
                getattr(disk, move)(NAME, ALWAYS)
                break
            except Crash:
                pass
        outcomes.add(tuple(tiers_of(folder)))
        with opened(folder) as disk:
            assert disk.has([NAME])
            assert disk.read(NAME, BUFFERS.take()) == CONTENT
            disk.remove([NAME])
        assert tiers_of(folder) == []
    assert outcomes == {("hot",), ("hot", "cold"), ("cold",)}


def test_moving_chunk_is_always_found(disk):
    buffer = BUFFERS.take()
    with ThreadPoolExecutor(1) as pool:
        moving = pool.submit(lambda: [move(NAME, ALWAYS) for move in (disk.demote, disk.warm) * 20])
        while not moving.done():
            assert disk.has([NAME])
            assert disk.read(NAME, buffer) == CONTENT
    assert all(moving.result())


def test_nothing_is_written_beneath_an_unmounted_disk(disk, tmp_path):
    disk.demote(NAME, ALWAYS)
    (tmp_path / "cold").rename(tmp_path / "away")
    with opened(tmp_path) as restarted:
        assert "is missing" in restarted.cold.problem
        assert not restarted.has([NAME])
        assert not restarted.is_empty()
        keep(disk, CONTENT[1:])
        with pytest.raises(FileNotFoundError):
            disk.demote(name_of(CONTENT[1:]), ALWAYS)
        assert not any((tmp_path / "cold").iterdir())
        (tmp_path / "away").replace(tmp_path / "cold")
        restarted.cold.refresh()
        assert restarted.cold.problem == ""
        assert restarted.has([NAME]) == {NAME}


def test_damaged_cold_copy_is_set_aside_until_replaced(disk, tmp_path):
    disk.demote(NAME, ALWAYS)
    next(tmp_path.rglob(NAME.hex())).write_bytes(CONTENT[::-1])
    with pytest.raises(Damaged):
        disk.warm(NAME)
    assert disk.damaged() == {NAME}
    assert disk.has([NAME]) == set()
    keep(disk)
    assert (disk.damaged(), tiers_of(tmp_path)) == (set(), ["hot"])


@pytest.mark.parametrize(
    ("owner", "is_adopted"),
    [
        (OWNER, True),
        (ColdOwner("cluster", "a", "new id"), True),
        (ColdOwner("cluster", "b", "new id"), False),
        (ColdOwner("restored", "a", "id"), False),
    ],
)
def test_new_hot_disk_adopts_only_its_predecessors_directory(tmp_path, owner, is_adopted):
    with opened(tmp_path) as disk:
        keep(disk)
        disk.demote(NAME, ALWAYS)
    (tmp_path / "hot").rename(tmp_path / "away")
    with opened(tmp_path, owner) as disk:
        assert bool(disk.has([NAME])) == is_adopted
    assert len(list((tmp_path / "cold").iterdir())) == (1 if is_adopted else 2)
    shutil.rmtree(tmp_path / "hot")
    (tmp_path / "away").rename(tmp_path / "hot")
    with opened(tmp_path) as returned:  # It must not take its successor's directory.
        assert bool(returned.has([NAME])) == (owner == OWNER or not is_adopted)


@pytest.mark.parametrize("left", ["nothing", "chunk", "damaged chunk", "unmounted disk"])
def test_cold_tier_is_forgotten_only_when_it_is_empty(disk, tmp_path, left):
    disk.demote(NAME, ALWAYS)
    if left == "nothing":
        disk.warm(NAME)
    elif left == "damaged chunk":
        next(tmp_path.rglob(NAME.hex())).write_bytes(b"damaged")
        with pytest.raises(Damaged):
            disk.warm(NAME)
    draining = ColdTier(tmp_path / "hot", None, OWNER)
    if left == "unmounted disk":
        (tmp_path / "cold").rename(tmp_path / "elsewhere")
    draining.retire()
    assert ColdTier(tmp_path / "hot", None, OWNER).is_in_use == (left != "nothing")


def test_failed_demotion_keeps_the_hot_replica(disk, tmp_path):
    with full_disk(), pytest.raises(OSError, match="too large"):
        disk.demote(NAME, ALWAYS)
    assert tiers_of(tmp_path) == ["hot"]
    assert disk.read(NAME, BUFFERS.take()) == CONTENT


def test_cold_replica_is_recovered_after_a_transient_read_error(disk, tmp_path):
    buffer = BUFFERS.take()
    disk.demote(NAME, ALWAYS)
    next(tmp_path.rglob(NAME.hex())).write_bytes(b"damaged")
    with pytest.raises(Damaged):
        disk.read(NAME, buffer)
    assert disk.reread_damaged(NAME, buffer) == 0
    (disk.cold.aside / NAME.hex()).write_bytes(CONTENT)
    assert buffer[: disk.reread_damaged(NAME, buffer)] == CONTENT


def test_missing_cold_dir_is_not_created(tmp_path):
    """It would be on the disk below its mount point."""
    cold = ColdTier(tmp_path, str(tmp_path / "unmounted"), OWNER)
    assert "mount or create it" in cold.problem
    assert not (tmp_path / "unmounted").exists()


def test_chunk_stays_cold_while_the_hot_disk_is_crowded(disk, tmp_path, monkeypatch):
    disk.demote(NAME, ALWAYS)
    monkeypatch.setattr(ColdTier, "capacity_bytes", 10**9)
    monkeypatch.setattr("raftos.chunks.tiered.PROMOTE_BELOW", 0.0)
    with pytest.raises(NoSpace):
        disk.warm(NAME)
    assert tiers_of(tmp_path) == ["cold"]


def test_repair_during_a_read_of_the_damaged_file_is_not_set_aside(disk, tmp_path, monkeypatch):
    next(tmp_path.rglob(NAME.hex())).write_bytes(CONTENT[::-1])

    def read_during_repair(*arguments):
        monkeypatch.undo()
        disk.remove([NAME])
        keep(disk)
        return os.preadv(*arguments)

    monkeypatch.setattr(os, "preadv", read_during_repair)
    with pytest.raises(Damaged):
        disk.read(NAME, BUFFERS.take())
    assert disk.read(NAME, BUFFERS.take()) == CONTENT


def test_read_finds_a_chunk_that_is_promoted_between_its_lookups(disk, tmp_path, monkeypatch):
    def promote_then_read(*arguments):
        monkeypatch.setattr(disk.cold, "read", read)
        disk.warm(NAME)
        return read(*arguments)

    disk.demote(NAME, ALWAYS)
    read = disk.cold.read
    monkeypatch.setattr(disk.cold, "read", promote_then_read)
    assert disk.read(NAME, BUFFERS.take()) == CONTENT
    assert tiers_of(tmp_path) == ["hot"]


def test_repeated_demotion_keeps_the_cold_replica(disk, tmp_path):
    assert [disk.demote(NAME, ALWAYS) for _ in range(2)] == [len(CONTENT), 0]
    assert tiers_of(tmp_path) == ["cold"]
    assert disk.read(NAME, BUFFERS.take()) == CONTENT


def test_scan_skips_a_chunk_that_is_deleted_after_the_listing(disk, monkeypatch):
    def list_then_remove(part):
        if NAME in (found := names(part)):
            disk.remove([NAME])
        return found

    keep(disk, CONTENT[1:])
    names = disk._large.names
    monkeypatch.setattr(disk._large, "names", list_then_remove)
    assert [each.name for each in disk.scan(2)] == [name_of(CONTENT[1:])]


def test_drained_tier_does_not_count_as_offline(disk):
    disk.cold.retire()
    assert disk.read(NAME, BUFFERS.take()) == CONTENT
    with pytest.raises(Missing):
        disk.read(name_of(b"other"), BUFFERS.take())


def test_damaged_record_is_not_taken_for_a_drained_tier(disk, tmp_path):
    disk.demote(NAME, ALWAYS)
    (tmp_path / "hot" / RECORD_FILE).write_bytes(bytes(20))
    with pytest.raises(StartupError, match="damaged"):
        ColdTier(tmp_path / "hot", None, OWNER)
    assert tiers_of(tmp_path) == ["cold"]


def test_directory_with_another_encryption_key_is_left_in_place(disk, tmp_path):
    def protect(directory):
        if directory == disk.cold.directory:
            raise StartupError("it has another key")

    disk.demote(NAME, ALWAYS)
    (tmp_path / "new").mkdir()
    successor = ColdTier(tmp_path / "new", str(tmp_path / "cold"), OWNER, protect)
    assert successor.is_online is True
    assert successor.has(NAME) is False
    assert disk.read(NAME, BUFFERS.take()) == CONTENT
