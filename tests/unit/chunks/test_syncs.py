"""A chunk survives a power failure only if its content and every directory entry on its path are synced."""

import errno
import os
import stat
from contextlib import closing

import pytest

from raftos.chunks.content import name_of
from raftos.chunks.disk import Disk
from raftos.chunks.small_file import DATABASE, SmallFile, create
from raftos.common.durable import make_folder, write_file
from tests.unit.chunks.disks import BUFFERS, ODD, SHORT, keep, random_bytes

SYNCHRONOUS_FULL = 2


@pytest.fixture
def synced(monkeypatch):
    """By inode, the entries of a directory or the size of a file at its last sync."""
    found = {}

    def sync(descriptor):
        status = os.fstat(descriptor)
        found[status.st_ino] = os.listdir(descriptor) if stat.S_ISDIR(status.st_mode) else status.st_size  # noqa: PTH208 - a descriptor

    monkeypatch.setattr(os, "fsync", sync)
    monkeypatch.setattr(os, "fdatasync", sync)
    return found


def unsynced_entries(synced, path, root):
    below = (each for each in (path, *path.parents) if root in each.parents)
    return [each for each in below if each.name not in synced.get(each.parent.stat().st_ino, ())]


@pytest.mark.parametrize("content", [random_bytes(ODD), bytes(ODD)], ids=["plain", "compressed"])
def test_large_chunk_and_its_path_are_synced(tmp_path, synced, content):
    with closing(Disk(tmp_path / "new" / "store", BUFFERS, floor_bytes=0)) as disk:
        keep(disk, content)
        [file] = tmp_path.rglob("chunks/*/*")
        assert synced[file.stat().st_ino] == file.stat().st_size
        assert unsynced_entries(synced, file, tmp_path) == []


def test_second_chunk_of_a_directory_is_synced_too(tmp_path, synced):
    first = bytes(ODD)
    others = (number.to_bytes(4) + first for number in range(10_000))
    second = next(each for each in others if name_of(each)[0] == name_of(first)[0])
    with closing(Disk(tmp_path, BUFFERS, floor_bytes=0)) as disk:
        keep(disk, first)
        keep(disk, second)
        assert [unsynced_entries(synced, file, tmp_path) for file in tmp_path.glob("chunks/*/*")] == [[], []]


def test_directory_that_another_write_has_just_created_is_synced(tmp_path, synced):
    with closing(Disk(tmp_path, BUFFERS, floor_bytes=0)) as disk:
        (tmp_path / "chunks" / name_of(bytes(ODD)).hex()[:2]).mkdir()
        keep(disk, bytes(ODD))
        assert [unsynced_entries(synced, file, tmp_path) for file in tmp_path.glob("chunks/*/*")] == [[]]


def test_path_of_a_small_chunk_is_synced(tmp_path, synced):
    with closing(Disk(tmp_path / "store", BUFFERS, floor_bytes=0)) as disk:
        keep(disk, random_bytes(SHORT))
        [file] = tmp_path.rglob(DATABASE)
        assert unsynced_entries(synced, file, tmp_path) == []


def test_sqlite_syncs_every_commit_of_small_chunks(tmp_path):
    create(tmp_path / "1")
    with closing(SmallFile(tmp_path / "1")) as file:
        assert file._writer.execute("PRAGMA synchronous").fetchone()[0] >= SYNCHRONOUS_FULL


def test_chunk_with_an_unsynced_name_is_hidden_until_a_restart_syncs_it(tmp_path, synced, monkeypatch):
    def fail_after_the_rename(_descriptor):
        if any(tmp_path.glob("chunks/*/*")):
            raise OSError(errno.EIO, "injected")

    content = random_bytes(ODD)
    with closing(Disk(tmp_path, BUFFERS, floor_bytes=0)) as disk:
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", fail_after_the_rename)
            with pytest.raises(OSError, match="injected"):
                keep(disk, content)
        assert not disk.has([name_of(content)])
    with closing(Disk(tmp_path, BUFFERS, floor_bytes=0)) as disk:
        assert disk.has([name_of(content)])
        [file] = tmp_path.glob("chunks/*/*")
        assert unsynced_entries(synced, file, file.parent) == []


def test_file_in_a_directory_left_by_a_crash_is_synced_whole(tmp_path, synced):
    file = tmp_path / "left" / "file"
    file.parent.mkdir()
    make_folder(file.parent)
    write_file(file, b"content")
    assert synced[file.stat().st_ino] == len(b"content")
    assert unsynced_entries(synced, file, tmp_path) == []
