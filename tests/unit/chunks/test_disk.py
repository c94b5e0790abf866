"""Chunk storage on one disk, under crashes, corruption and a full disk."""

from __future__ import annotations

import errno
import fcntl
import os
import random
import signal
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from raftos.chunks.content import Damaged, Full, HashMismatch, Missing, name_of
from raftos.chunks.disk import SMALL_BYTES, Disk
from tests.unit.chunks.disks import (
    BUFFERS,
    LONG,
    ODD,
    SHORT,
    flip,
    keep,
    make_released_layout,
    random_bytes,
    read,
)
from tests.unit.filling import full_disk


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    disk = Disk(tmp_path, BUFFERS, floor_bytes=0)
    yield disk
    disk.close()


@pytest.mark.parametrize("size_bytes", [1, SHORT, SMALL_BYTES - 1, SMALL_BYTES, ODD, LONG - 1, LONG])
@pytest.mark.parametrize("make", [random_bytes, lambda size: b"page " * (size // 5) + b"." * (size % 5)])
def test_a_chunk_reads_back_after_a_restart(
    tmp_path: Path, size_bytes: int, make: Callable[[int], bytes]
) -> None:
    """Covers every size class, compressed and raw, and removal."""
    first, content = Disk(tmp_path, BUFFERS, floor_bytes=0), make(size_bytes)
    name = keep(first, content)
    first.close()
    disk = Disk(tmp_path, BUFFERS, floor_bytes=0)
    assert disk.has([name, bytes(32)]) == {name}
    assert disk.names(name[0]) == [name]
    assert read(disk, name) == content
    disk.remove([name])
    assert not disk.has([name])
    with pytest.raises(Missing):
        read(disk, name)
    disk.close()


def test_only_compressible_content_is_compressed(disk: Disk, tmp_path: Path) -> None:
    text, noise = keep(disk, b"page " * 200_000), keep(disk, random_bytes(ODD))
    sizes = {file.name: file.stat().st_size for file in (tmp_path / "chunks").rglob("*") if file.is_file()}
    assert sizes[f"{text.hex()}.lz4"] < 20_000
    assert sizes[noise.hex()] == ODD


def test_content_that_does_not_match_its_hash_is_rejected(disk: Disk) -> None:
    for size_bytes in (LONG, SHORT):
        with pytest.raises(HashMismatch):
            keep(disk, random_bytes(size_bytes), name=bytes(32))
    assert not disk.has([bytes(32)])


@pytest.mark.parametrize("at", [0, 2, 5_000, -1])
@pytest.mark.parametrize("make", [random_bytes, lambda size: b"page " * (size // 5)])
def test_flipped_bit_is_detected_and_the_replica_set_aside(
    disk: Disk, tmp_path: Path, at: int, make: Callable[[int], bytes]
) -> None:
    """The read raises Damaged, and the chunk counts as missing until an intact replica is stored."""
    content = make(LONG)
    name = keep(disk, content)
    [file] = [each for each in (tmp_path / "chunks").rglob("*") if each.is_file()]
    flip(file, at)
    with pytest.raises(Damaged):
        read(disk, name)
    assert not disk.has([name])
    assert disk.damaged() == {name}
    keep(disk, content)
    assert read(disk, name) == content
    assert not disk.damaged()


@pytest.mark.parametrize(("size_bytes", "is_damaged"), [(SHORT, False), (LONG, False), (LONG, True)])
def test_disk_is_empty_only_without_any_chunk(disk, tmp_path, size_bytes, is_damaged):
    assert disk.is_empty()
    name = keep(disk, random_bytes(size_bytes))
    if is_damaged:
        flip(next(tmp_path.glob("chunks/*/*")), 0)
        with pytest.raises(Damaged):
            read(disk, name)
    assert disk.any_name() == name
    assert not disk.is_empty()
    disk.remove([name])
    assert disk.is_empty()


@pytest.mark.slow
def test_flipped_bits_lose_only_the_affected_small_chunks(tmp_path: Path) -> None:
    """Whichever page is hit, each chunk reads correctly or raises, and can be stored again."""
    rng = random.Random(7)
    for trial in (0, 1, 4, 9):
        folder = tmp_path / str(trial)
        disk = Disk(folder, BUFFERS, floor_bytes=0)
        contents = {name_of(content): content for content in (random_bytes(700, seed) for seed in range(300))}
        disk.keep_small(list(contents.items())).result()
        disk.close()
        file = folder / "small" / "1" / "chunks.sqlite3"
        for _ in range(trial):
            flip(file, rng.randrange(file.stat().st_size))
        disk = Disk(folder, BUFFERS, floor_bytes=0)
        intact = 0
        for name, content in contents.items():
            try:
                assert read(disk, name) == content
                intact += 1
            except (Damaged, Missing):
                assert not disk.has([name])
        assert intact >= 150
        disk.keep_small(list(contents.items())).result()
        assert {name: read(disk, name) for name in contents} == contents
        assert not disk.damaged()
        disk.close()


def test_broken_index_of_small_chunks_loses_nothing(tmp_path):
    contents = {name_of(each): each for each in (random_bytes(700, seed) for seed in range(300))}
    with closing(Disk(tmp_path, BUFFERS, floor_bytes=0)) as disk:
        disk.keep_small(list(contents.items())).result()
        [(page,)] = disk.small._files[0]._reader.execute(
            "SELECT rootpage FROM sqlite_schema WHERE type = 'index'"
        )
    with (tmp_path / "small" / "1" / "chunks.sqlite3").open("r+b") as opened:
        opened.seek((page - 1) * 8192)
        opened.write(b"\xff" * 8192)
    with closing(Disk(tmp_path, BUFFERS, floor_bytes=0)) as disk:
        assert disk.damage_count() == 1
        assert {name: disk.peek(name) for part in range(256) for name in disk.names(part)} == contents


@pytest.mark.parametrize("is_released", [True, False])
def test_peek_returns_only_verified_content(tmp_path, is_released):
    if is_released:
        make_released_layout(tmp_path)
    with closing(Disk(tmp_path, BUFFERS, floor_bytes=0)) as disk:
        name = keep(disk, random_bytes(SHORT))
        assert disk.peek(name) == random_bytes(SHORT)
        with disk.small._reading:
            assert disk.peek(name) is None
        disk.small._files[0]._writer.execute("UPDATE chunks SET body = zeroblob(1000)")
        assert disk.peek(name) is None
        with pytest.raises(Damaged):
            read(disk, name)


def test_listing_small_chunks_survives_a_broken_page(tmp_path: Path) -> None:
    """A member lists its chunks at startup, and must be able to start in order to repair them."""
    make_released_layout(tmp_path)
    disk = Disk(tmp_path, BUFFERS, floor_bytes=0)
    contents = [random_bytes(700, seed) for seed in range(300)]
    disk.keep_small([(name_of(content), content) for content in contents]).result()
    disk.close()
    with (tmp_path / "small" / "1" / "chunks.sqlite3").open("r+b") as opened:
        opened.seek(15 * 8192)
        opened.write(b"\xff" * 8192)
    disk = Disk(tmp_path, BUFFERS, floor_bytes=0)
    left = {name for part in range(256) for name in disk.names(part)}
    assert 150 < len(left) < 300
    assert disk.has(left) == left
    disk.close()


def test_damaged_replica_counts_as_missing_on_a_full_disk(disk: Disk) -> None:
    """Otherwise repair would not replace the replica."""
    name = keep(disk, random_bytes(SHORT))
    disk.small._files[0]._writer.execute("UPDATE chunks SET body = zeroblob(1000)")
    disk.floor_bytes = 1 << 60
    with pytest.raises(Damaged):
        read(disk, name)
    assert not disk.has([name])


STEPS = ["open", "pwrite", "ftruncate", "fdatasync", "replace", "fsync"]


@pytest.mark.slow
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.filterwarnings("ignore:.* use of fork")  # The child needs none of the other threads.
def test_crash_at_any_step_leaves_a_whole_chunk_or_none(tmp_path: Path, step: str, when: str) -> None:
    """No partial chunk appears under its final name, and no draft remains."""
    content = random_bytes(ODD)
    name = name_of(content)
    disk = Disk(tmp_path, BUFFERS, floor_bytes=0)
    if (child := os.fork()) == 0:
        real = getattr(os, step)

        def killed(*given: object, **named: object) -> object:
            if when == "after":
                real(*given, **named)
            os.kill(os.getpid(), signal.SIGKILL)
            return None

        setattr(os, step, killed)
        keep(disk, content)
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL, "the step was not reached"
    disk.close()
    disk = Disk(tmp_path, BUFFERS, floor_bytes=0)
    assert not list((tmp_path / "drafts").iterdir())
    if disk.has([name]):
        assert read(disk, name) == content
    else:
        assert not disk.names(name[0])
    assert keep(disk, content) == name
    assert read(disk, name) == content
    disk.close()


def test_chunk_is_reported_only_after_its_directory_is_synced(
    disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A power failure between the rename and the directory's fsync could lose the chunk."""
    content, seen = random_bytes(ODD), []
    real = os.fsync

    def fsync(descriptor: int) -> None:
        seen.append(disk.has([name_of(content)]) or None)
        real(descriptor)

    monkeypatch.setattr(os, "fsync", fsync)
    name = keep(disk, content)
    assert seen
    assert not any(seen)
    assert disk.has([name])


def test_full_disk_rejects_writes_and_loses_nothing(disk: Disk, tmp_path: Path) -> None:
    """Existing chunks are unaffected, and writes succeed again once there is space."""
    before = [keep(disk, random_bytes(LONG)), keep(disk, random_bytes(SHORT))]
    with full_disk(64 * 1024), pytest.raises(OSError, match="File too large"):
        keep(disk, random_bytes(LONG, 2))
    assert not list((tmp_path / "drafts").iterdir())
    assert disk.has(before) == set(before)
    disk.floor_bytes = 1 << 60
    for size_bytes in (LONG, SHORT):
        with pytest.raises(Full):
            keep(disk, random_bytes(size_bytes, 2))
    disk.floor_bytes = 0
    assert read(disk, keep(disk, random_bytes(LONG, 2))) == random_bytes(LONG, 2)


def test_concurrent_small_chunks_share_a_transaction(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    commits = 0

    def count(statement: str) -> None:
        nonlocal commits
        commits += statement == "COMMIT"

    keep(disk, b"first")
    disk.small._files[0]._writer.set_trace_callback(count)
    contents = [random_bytes(SHORT, seed) for seed in range(200)]
    for done in [disk.keep_small([(name_of(content), content)]) for content in contents]:
        done.result()
    assert disk.has([name_of(content) for content in contents]) == set(map(name_of, contents))
    assert commits < 100


def test_concurrent_writes_of_the_same_chunk_succeed(disk: Disk) -> None:
    content = random_bytes(ODD)
    with ThreadPoolExecutor(8) as threads:
        names = set(threads.map(lambda _: keep(disk, content), range(40)))
    assert disk.has(names) == names == {name_of(content)}
    assert read(disk, name_of(content)) == content


def test_salvage_that_an_earlier_version_left_unfinished_loses_nothing(tmp_path: Path) -> None:
    with closing(Disk(tmp_path, BUFFERS, floor_bytes=0)) as disk:
        name = keep(disk, random_bytes(SHORT))
    (tmp_path / "small" / "2").mkdir()
    sqlite3.connect(tmp_path / "small" / "2" / "chunks.sqlite3").close()
    with closing(Disk(tmp_path, BUFFERS, floor_bytes=0)) as disk:
        assert read(disk, name) == random_bytes(SHORT)


def damage_small_chunks(folder, damage):
    """Store 300 chunks and let `damage(raw, contents)` edit their file. Returns them by name."""
    contents = {name_of(each): each for each in (random_bytes(700, seed) for seed in range(300))}
    with closing(Disk(folder, BUFFERS, floor_bytes=0)) as disk:
        disk.keep_small(list(contents.items())).result()
    file = folder / "small" / "1" / "chunks.sqlite3"
    raw = bytearray(file.read_bytes())
    damage(raw, contents)
    file.write_bytes(raw)
    return contents


def test_broken_table_pages_are_noticed_and_lose_only_their_rows(tmp_path):
    intact = set()

    def damage(raw, contents):
        for content in list(contents.values())[20::30]:
            start = raw.index(content) // 8192 * 8192
            raw[start : start + 8192] = bytes(8192)
        intact.update(name for name, content in contents.items() if content in raw)

    contents = damage_small_chunks(tmp_path, damage)
    with closing(Disk(tmp_path, BUFFERS, floor_bytes=0)) as disk:
        assert disk.has(contents) == intact
        assert all(read(disk, name) == contents[name] for name in intact)


@pytest.mark.parametrize("first", ["has", "read"])
def test_index_entry_with_wrong_row_id_loses_nothing(tmp_path, first):
    name = name_of(random_bytes(700, 49))

    def damage(raw, _contents):
        raw[:] = raw.replace(name + bytes([50]), name + bytes([51]))

    contents = damage_small_chunks(tmp_path, damage)
    with closing(Disk(tmp_path, BUFFERS, floor_bytes=0)) as disk:
        assert disk.peek(name) is None
        if first == "has":
            assert disk.has([name]) == {name}
        else:
            assert read(disk, name) == contents[name]
        assert {each: read(disk, each) for each in contents} == contents
        assert not disk.damaged()


def test_restart_deletes_drafts_and_keeps_chunks(tmp_path):
    with closing(Disk(tmp_path, BUFFERS, floor_bytes=0)) as disk:
        name = keep(disk, random_bytes(ODD))
    [drafts] = tmp_path.rglob("drafts")
    (drafts / "0").write_bytes(b"half a chunk")
    with closing(Disk(tmp_path, BUFFERS, floor_bytes=0)) as disk:
        assert not any(drafts.iterdir())
        assert read(disk, name) == random_bytes(ODD)


@pytest.mark.parametrize("call", ["pwrite", "preadv"])
def test_rejected_direct_io_is_not_taken_for_damage(disk, monkeypatch, call):
    original = getattr(os, call)

    def only_cached(descriptor, *arguments):
        if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_DIRECT:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        return original(descriptor, *arguments)

    monkeypatch.setattr(os, call, only_cached)
    assert read(disk, keep(disk, random_bytes(ODD))) == random_bytes(ODD)


def test_failed_write_of_a_small_chunk_sets_no_file_aside(disk):
    name = keep(disk, b"first")
    with full_disk(), pytest.raises(OSError, match="cannot be written"):
        keep(disk, b"second")
    assert not disk.small.damaged_files
    assert disk.has([name, name_of(b"second")]) == {name}
    assert read(disk, keep(disk, b"second")) == b"second"
