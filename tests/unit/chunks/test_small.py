"""Small-chunk files: their size, their salvage, and the space that both need."""

import os
import resource
import shutil
import signal
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from raftos.chunks import small
from raftos.chunks.content import Damaged, Missing, name_of
from raftos.chunks.disk import Disk
from raftos.chunks.salvage import PAGE_BYTES
from raftos.chunks.small_file import SmallFile, create, row_of
from tests.unit.chunks.disks import (
    BUFFERS,
    CONTENTS,
    everything,
    maintain,
    make_released_layout,
    opened,
    random_bytes,
    read,
)


def fill(folder):
    with opened(folder) as disk:
        disk.keep_small(list(CONTENTS.items())).result()
    return folder / "small" / "1" / "chunks.sqlite3"


def used_bytes(folder):
    return sum(file.stat().st_size for file in folder.glob("small/*/*"))


def open_files(folder):
    return [each for each in Path("/proc/self/fd").iterdir() if each.resolve().is_relative_to(folder)]


HEADER_DAMAGE = {
    "zeroed header": lambda raw: bytes(512) + raw[512:],
    "write version": lambda raw: raw[:18] + b"\x06" + raw[19:],
    "column name": lambda raw: raw.replace(b"is_packed", b"is_pacjed"),
    "schema text": lambda raw: raw.replace(b"CREATE TABLE", b"CREATE \xd4ABLE"),
}


@pytest.mark.slow
@pytest.mark.parametrize("is_released", [False, True])
@pytest.mark.parametrize("kind", HEADER_DAMAGE)
def test_damaged_header_or_schema_loses_no_chunk(tmp_path, kind, is_released):
    if is_released:
        make_released_layout(tmp_path)
    file = fill(tmp_path)
    file.write_bytes(damaged := HEADER_DAMAGE[kind](file.read_bytes()))
    with opened(tmp_path) as disk:
        [folder] = disk.small.damaged_files
        disk.small.discard_damaged([folder])
        maintain(disk)
        assert (folder / file.name).read_bytes() == damaged
        disk.small.discard_damaged([folder])
    with opened(tmp_path) as disk:
        assert everything(disk) == CONTENTS
        assert disk.damage_count() == 0


def test_chunks_in_the_log_survive_the_loss_of_the_database(tmp_path):
    with opened(tmp_path / "live") as disk:
        disk.keep_small(list(CONTENTS.items())).result()
        shutil.copytree(tmp_path / "live", tmp_path / "killed")
    (tmp_path / "killed" / "small" / "1" / "chunks.sqlite3").write_bytes(b"")
    with opened(tmp_path / "killed") as disk:
        assert everything(disk) == CONTENTS


def test_salvage_without_room_writes_nothing_and_serves_in_place(tmp_path):
    file = fill(tmp_path)
    file.write_bytes(HEADER_DAMAGE["zeroed header"](file.read_bytes()))
    before = used_bytes(tmp_path)
    with opened(tmp_path) as disk:
        assert not disk.small.maintain(before // 2)
        assert everything(disk) == CONTENTS
        assert used_bytes(tmp_path) == before
        disk.remove(list(CONTENTS)[20:])
        assert disk.small.maintain(before // 2)
        assert everything(disk).keys() == set(list(CONTENTS)[:20])


def test_descriptor_exhaustion_loses_no_salvaged_chunk(tmp_path):
    file = fill(tmp_path)
    file.write_bytes(HEADER_DAMAGE["zeroed header"](file.read_bytes()))
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with opened(tmp_path) as disk:
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        try:
            found = {name: disk.small.peek(name) for name in CONTENTS}
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        assert found == everything(disk) == CONTENTS
    assert not open_files(tmp_path)
    with opened(tmp_path) as disk:
        maintain(disk)
        disk.small.discard_damaged(disk.small.damaged_files)
    assert not open_files(tmp_path)


def test_restart_after_a_salvage_needs_no_room_to_finish(tmp_path):
    file = fill(tmp_path)
    file.write_bytes(HEADER_DAMAGE["zeroed header"](file.read_bytes()))
    for free_bytes in (2**30, 0):
        with opened(tmp_path) as disk:
            while disk.small.maintain(free_bytes):
                pass
            disk.small.discard_damaged([] if free_bytes else disk.small.damaged_files)
    with opened(tmp_path) as disk:
        assert everything(disk) == CONTENTS
        assert disk.damage_count() == 0


@pytest.mark.slow
@pytest.mark.parametrize("commits", [0, 1, 2])
@pytest.mark.filterwarnings("ignore:.* use of fork")  # The child needs none of the other threads.
def test_kill_during_a_salvage_loses_nothing(tmp_path, commits):
    file = fill(tmp_path)
    file.write_bytes(HEADER_DAMAGE["zeroed header"](file.read_bytes()))
    if (child := os.fork()) == 0:
        try:
            disk = Disk(tmp_path, BUFFERS, floor_bytes=0)
            for _ in range(commits):
                disk.small.maintain(disk.free_bytes())
        finally:
            os.kill(os.getpid(), signal.SIGKILL)
    os.waitpid(child, 0)
    with opened(tmp_path) as disk:
        assert everything(disk) == CONTENTS
        maintain(disk)
        disk.small.discard_damaged(disk.small.damaged_files)
        assert everything(disk) == CONTENTS
        assert disk.damage_count() == 0


def hide_from_index(file):
    name = list(CONTENTS)[49]
    file.write_bytes(file.read_bytes().replace(name + bytes([50]), name[:-1] + bytes([name[-1] ^ 1, 50])))
    return name


def add_file_with_damaged_chunk(folder):
    content = random_bytes(100, 1000)
    create(folder)
    with closing(SmallFile(folder)) as file:
        file.put([row_of(name_of(content), content[::-1])])
    return name_of(content)


def test_integrity_check_finds_chunks_that_the_index_hides(tmp_path):
    name = hide_from_index(fill(tmp_path))
    with opened(tmp_path) as disk:
        assert not disk.has([name])
        disk.small.check()
        assert everything(disk) == CONTENTS


def test_integrity_check_continues_after_a_read_sets_a_file_aside(tmp_path):
    hide_from_index(fill(tmp_path))
    damaged = add_file_with_damaged_chunk(tmp_path / "small" / "2")

    def read_meanwhile():
        with pytest.raises((Damaged, Missing)):
            disk.small.read(damaged)
        return False

    with opened(tmp_path) as disk:
        disk.small.check(is_stopping=read_meanwhile)
        assert everything(disk) == CONTENTS


def test_integrity_check_reports_a_disk_error_after_checking_the_other_files(tmp_path):
    hide_from_index(fill(tmp_path))
    unreadable = tmp_path / "small" / "2"
    create(unreadable)
    with opened(tmp_path) as disk:
        shutil.rmtree(unreadable)
        with pytest.raises(sqlite3.Error, match="unable to open"):
            disk.small.check()
        assert everything(disk) == CONTENTS


def test_new_file_does_not_take_the_path_of_one_that_was_set_aside(tmp_path):
    first = tmp_path / "small" / "1"
    damaged = add_file_with_damaged_chunk(first)
    with opened(tmp_path) as disk:
        with pytest.raises(Damaged):
            disk.small.read(damaged)
        disk.keep_small(list(CONTENTS.items())).result()
        assert not first.exists()


def test_deletes_give_space_back(tmp_path):
    fill(tmp_path)
    with opened(tmp_path) as disk:
        disk.remove(list(CONTENTS))
        assert used_bytes(tmp_path) < 100_000


def test_oversized_file_is_split(tmp_path, monkeypatch):
    make_released_layout(tmp_path)
    fill(tmp_path)
    monkeypatch.setattr(small, "MAX_FILE_BYTES", 100_000)
    monkeypatch.setattr(small, "MOVED_ROWS", 8)
    with opened(tmp_path) as disk:
        maintain(disk)
        assert everything(disk) == CONTENTS
    assert max(file.stat().st_size for file in tmp_path.glob("small/*/*")) <= 200_000


def misdirect_index(file):
    """Point one chunk's index entry at the next chunk's row, and return its name."""
    name = list(CONTENTS)[49]
    file.write_bytes(file.read_bytes().replace(name + bytes([50]), name + bytes([51])))
    return name


def test_delete_through_a_damaged_index_spares_other_chunks(tmp_path):
    name = misdirect_index(fill(tmp_path))
    with opened(tmp_path) as disk:
        disk.small.remove([name]).result()
        assert disk.small.damaged_files
        assert everything(disk) == {each: CONTENTS[each] for each in CONTENTS.keys() - {name}}


def test_write_that_finds_damage_goes_to_a_new_file(tmp_path):
    with fill(tmp_path).open("r+b") as file:
        file.seek(2 * PAGE_BYTES)  # The type of the table's root page.
        file.write(b"\xff")
    with opened(tmp_path) as disk:
        assert not disk.small.damaged_files
        disk.small.keep([(name_of(b"new"), b"new")]).result()
        assert disk.small.damaged_files
    with opened(tmp_path) as disk:
        assert read(disk, name_of(b"new")) == b"new"
        assert everything(disk) == CONTENTS


def test_split_waits_for_room_and_survives_damage(tmp_path, monkeypatch):
    file = fill(tmp_path)
    monkeypatch.setattr(small, "MAX_FILE_BYTES", 100_000)
    with opened(tmp_path) as disk:
        assert not disk.small.maintain(1000)
        assert list(tmp_path.glob("small/*")) == [file.parent]
    misdirect_index(file)
    monkeypatch.setattr(small, "MOVED_ROWS", len(CONTENTS))
    with opened(tmp_path) as disk:
        assert disk.small.maintain(disk.free_bytes())
        assert disk.small.damaged_files
        assert everything(disk) == CONTENTS


def test_salvage_skips_a_chunk_that_is_damaged_after_the_scan(tmp_path):
    file = fill(tmp_path)
    file.write_bytes(HEADER_DAMAGE["zeroed header"](file.read_bytes()))
    intact = dict(CONTENTS)
    content = intact.pop(list(CONTENTS)[1])
    with opened(tmp_path) as disk:
        file = disk.small.damaged_files[0] / file.name
        file.write_bytes(file.read_bytes().replace(content, content[::-1]))
        maintain(disk)
        assert everything(disk) == intact


def test_salvage_ignores_frames_from_before_a_restart_of_the_log(tmp_path):
    chunks = list(CONTENTS.items())[1:8]
    database = "small/1/chunks.sqlite3"
    with opened(tmp_path / "live") as disk:
        for chunk in chunks[:-1]:
            disk.keep_small([chunk]).result()
        with closing(sqlite3.connect(tmp_path / "live" / database)) as db:
            db.execute("PRAGMA wal_checkpoint(RESTART)")
        disk.keep_small(chunks[-1:]).result()
        shutil.copytree(tmp_path / "live", tmp_path / "killed")
    (tmp_path / "killed" / database).write_bytes(b"")
    with opened(tmp_path / "killed") as disk:
        assert everything(disk) == dict(chunks)
