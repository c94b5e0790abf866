"""One disk of chunks: what it says it has, it has, whatever stopped, flipped or ran full before."""

from __future__ import annotations

import os
import random
import signal
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from raftos.chunks.buffers import Buffers
from raftos.chunks.content import CHUNK_BYTES, Damaged, Full, Missing, Mistaken, name_of
from raftos.chunks.disk import SMALL_BYTES, Disk
from tests.unit.filling import hardly_any_room

BUFFERS = Buffers(4)
LONG, ODD, SHORT = CHUNK_BYTES, 100_001, 1_000


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    disk = Disk(tmp_path, BUFFERS, floor_bytes=0)
    yield disk
    disk.close()


def made(size_bytes: int, seed: int = 1) -> bytes:
    return random.Random(seed).randbytes(size_bytes)


def keep(disk: Disk, content: bytes, name: bytes | None = None) -> bytes:
    buffer = BUFFERS.take()
    buffer[: len(content)] = content
    name = name or name_of(content)
    try:
        disk.keep(name, buffer, len(content))
    finally:
        BUFFERS.give(buffer)
    return name


def read(disk: Disk, name: bytes) -> bytes:
    buffer = BUFFERS.take()
    try:
        return bytes(disk.read(name, buffer))
    finally:
        BUFFERS.give(buffer)


def flip(file: Path, at: int) -> None:
    """Turn one bit of a file over; from the end if `at` is negative."""
    with file.open("r+b") as opened:
        opened.seek(at, os.SEEK_END if at < 0 else os.SEEK_SET)
        [byte] = opened.read(1)
        opened.seek(-1, os.SEEK_CUR)
        opened.write(bytes([byte ^ 4]))


@pytest.mark.parametrize("size_bytes", [1, SHORT, SMALL_BYTES - 1, SMALL_BYTES, ODD, LONG - 1, LONG])
@pytest.mark.parametrize("make", [made, lambda size: b"page " * (size // 5) + b"." * (size % 5)])
def test_a_chunk_reads_back_after_a_restart(
    tmp_path: Path, size_bytes: int, make: Callable[[int], bytes]
) -> None:
    """Of any length, packed or not; and it goes when it is removed."""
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


def test_what_packs_well_takes_less_room(disk: Disk, tmp_path: Path) -> None:
    """Text is packed, what is packed already is not."""
    text, noise = keep(disk, b"page " * 200_000), keep(disk, made(ODD))
    sizes = {file.name: file.stat().st_size for file in (tmp_path / "chunks").rglob("*") if file.is_file()}
    assert sizes[f"{text.hex()}.lz4"] < 20_000
    assert sizes[noise.hex()] == ODD


def test_another_content_than_the_name_says_is_refused(disk: Disk) -> None:
    """A sender that mixes chunks up harms nobody."""
    for size_bytes in (LONG, SHORT):
        with pytest.raises(Mistaken):
            keep(disk, made(size_bytes), name=bytes(32))
    assert not disk.has([bytes(32)])


@pytest.mark.parametrize("at", [0, 2, 5_000, -1])
@pytest.mark.parametrize("make", [made, lambda size: b"page " * (size // 5)])
def test_a_flipped_bit_is_noticed_and_the_copy_counts_no_more(
    disk: Disk, tmp_path: Path, at: int, make: Callable[[int], bytes]
) -> None:
    """Whoever asks is told that the chunk is damaged, then that it is missing, until a right copy comes."""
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


def test_flipped_bits_in_the_file_of_small_chunks_cost_only_what_they_hit(tmp_path: Path) -> None:
    """Whatever page is hit: each chunk reads right or not at all, and what is stored then stays."""
    dice = random.Random(7)
    for trial in (0, 1, 4, 9):
        folder = tmp_path / str(trial)
        disk = Disk(folder, BUFFERS, floor_bytes=0)
        contents = {name_of(content): content for content in (made(700, seed) for seed in range(300))}
        disk.keep_small(list(contents.items())).result()
        disk.close()
        file = folder / "small" / "1" / "chunks.sqlite3"
        for _ in range(trial):
            flip(file, dice.randrange(file.stat().st_size))
        disk = Disk(folder, BUFFERS, floor_bytes=0)
        right = 0
        for name, content in contents.items():
            try:
                assert read(disk, name) == content
                right += 1
            except (Damaged, Missing):
                assert not disk.has([name])
        assert right >= 150
        disk.keep_small(list(contents.items())).result()
        assert {name: read(disk, name) for name in contents} == contents
        assert not disk.damaged()
        disk.close()


def make_released_layout(folder):
    (folder / "small" / "1").mkdir(parents=True)
    with closing(sqlite3.connect(folder / "small" / "1" / "chunks.sqlite3")) as db:
        db.executescript(
            "PRAGMA page_size = 8192; PRAGMA auto_vacuum = INCREMENTAL; CREATE TABLE chunks "
            "(name BLOB PRIMARY KEY, is_packed INTEGER NOT NULL, body BLOB NOT NULL) STRICT, WITHOUT ROWID"
        )


def test_broken_index_of_small_chunks_loses_nothing(tmp_path):
    contents = {name_of(each): each for each in (made(700, seed) for seed in range(300))}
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
        name = keep(disk, made(SHORT))
        assert disk.peek(name) == made(SHORT)
        with disk.small._reading:
            assert disk.peek(name) is None
        disk.small._files[0]._writer.execute("UPDATE chunks SET body = zeroblob(1000)")
        assert disk.peek(name) is None
        with pytest.raises(Damaged):
            read(disk, name)


def test_a_broken_page_of_small_chunks_is_found_by_whoever_lists_them(tmp_path: Path) -> None:
    """A member does so when it starts, and it has to start to get its copies back."""
    make_released_layout(tmp_path)
    disk = Disk(tmp_path, BUFFERS, floor_bytes=0)
    contents = [made(700, seed) for seed in range(300)]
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


def test_a_damaged_copy_counts_no_more_on_a_full_disk(disk: Disk) -> None:
    """A full disk must not keep the right copy away."""
    name = keep(disk, made(SHORT))
    disk.small._files[0]._writer.execute("UPDATE chunks SET body = zeroblob(1000)")
    disk.floor_bytes = 1 << 60
    with pytest.raises(Damaged):
        read(disk, name)
    assert not disk.has([name])


STEPS = ["open", "pwrite", "ftruncate", "fdatasync", "rename", "fsync"]


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("when", ["before", "after"])
def test_a_kill_between_two_steps_leaves_a_whole_chunk_or_none(tmp_path: Path, step: str, when: str) -> None:
    """No half of a chunk is ever there under its name, and no draft stays."""
    content = made(ODD)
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
    os.waitpid(child, 0)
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


def test_a_chunk_counts_only_once_its_name_is_synced(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    """Between the rename and the sync of its folder a power cut would take it: until then it is not there."""
    content, seen = made(ODD), []
    real = os.fsync

    def fsync(descriptor: int) -> None:
        seen.append(disk.has([name_of(content)]) or None)
        real(descriptor)

    monkeypatch.setattr(os, "fsync", fsync)
    name = keep(disk, content)
    assert seen
    assert not any(seen)
    assert disk.has([name])


def test_a_full_disk_is_told_and_loses_nothing(disk: Disk, tmp_path: Path) -> None:
    """The one that did not fit is not there, all others are, and it goes on once there is room."""
    before = [keep(disk, made(LONG)), keep(disk, made(SHORT))]
    with hardly_any_room(64 * 1024), pytest.raises(OSError, match="File too large"):
        keep(disk, made(LONG, 2))
    assert not list((tmp_path / "drafts").iterdir())
    assert disk.has(before) == set(before)
    disk.floor_bytes = 1 << 60
    for size_bytes in (LONG, SHORT):
        with pytest.raises(Full):
            keep(disk, made(size_bytes, 2))
    disk.floor_bytes = 0
    assert read(disk, keep(disk, made(LONG, 2))) == made(LONG, 2)


def test_small_chunks_that_wait_share_a_sync(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two hundred callers at once take far fewer transactions, and each is answered."""
    commits = 0

    def count(statement: str) -> None:
        nonlocal commits
        commits += statement == "COMMIT"

    keep(disk, b"first")
    disk.small._files[0]._writer.set_trace_callback(count)
    contents = [made(SHORT, seed) for seed in range(200)]
    for done in [disk.keep_small([(name_of(content), content)]) for content in contents]:
        done.result()
    assert disk.has([name_of(content) for content in contents]) == set(map(name_of, contents))
    assert commits < 100


def test_the_same_chunk_from_many_at_once_is_stored(disk: Disk) -> None:
    """Uploads that share content do not get in each other's way."""
    content = made(ODD)
    with ThreadPoolExecutor(8) as threads:
        names = set(threads.map(lambda _: keep(disk, content), range(40)))
    assert disk.has(names) == names == {name_of(content)}
    assert read(disk, name_of(content)) == content


def test_salvage_that_an_earlier_version_left_unfinished_loses_nothing(tmp_path: Path) -> None:
    with closing(Disk(tmp_path, BUFFERS, floor_bytes=0)) as disk:
        name = keep(disk, made(SHORT))
    (tmp_path / "small" / "2").mkdir()
    sqlite3.connect(tmp_path / "small" / "2" / "chunks.sqlite3").close()
    with closing(Disk(tmp_path, BUFFERS, floor_bytes=0)) as disk:
        assert read(disk, name) == made(SHORT)


def damage_small_chunks(folder, damage):
    """Store 300 chunks and let `damage(raw, contents)` edit their file. Returns them by name."""
    contents = {name_of(each): each for each in (made(700, seed) for seed in range(300))}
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
    name = name_of(made(700, 49))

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
