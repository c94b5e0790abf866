"""What a sync replaces or deletes can be got back, and a file that is open for writing stays."""

# ruff: noqa: ASYNC230, ASYNC240 - the test is the user, who edits files between the calls

import errno
import mmap
import os
import shutil
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftos.client.files import hash_cache
from raftos.client.files.dir_sync.trash import Trash
from raftos.errors import Conflict, RaftosError
from tests.trees import read, write
from tests.unit.client.test_sync_record import FILES, after_planning, synced

__all__ = ["synced"]  # Imported fixtures.

on_linux = pytest.mark.xfail(sys.platform != "linux", reason="only Linux can tell")
MB = 10**6


def failing(code):
    def fail(*_arguments, **_options):
        raise OSError(code, os.strerror(code))

    return fail


async def change_stored(fs):
    await fs.put("/d/a", b"theirs")
    await fs.rm("/d/sub", recursive=True)


@pytest.mark.parametrize("failure", [None, errno.EPERM, errno.EXDEV])
@pytest.mark.parametrize("options", [{"both": True}, {"down": True, "delete": True}])
def test_replaced_and_deleted_files_are_in_the_trash(synced, monkeypatch, options, failure):
    async def scenario(_api, fs):
        await fs.sync("new", "/d", **options)
        await change_stored(fs)
        if failure:
            monkeypatch.setattr(os, "link", failing(failure))
        if failure == errno.EXDEV:
            monkeypatch.setattr(Path, "rename", failing(failure))
        [trash] = (await fs.sync("new", "/d", **options)).trash
        assert read(trash) == {"a": "a", "sub/c": "c"}
        assert Path(trash).stat().st_mode & 0o777 == 0o700
        assert read("new") == {"a": "theirs", "b": "b"}

    synced(scenario)


def test_file_that_cannot_be_kept_stays_unless_the_trash_is_skipped(synced):
    async def scenario(_api, fs):
        await change_stored(fs)
        write({"local/.raftos-sync/trash": "in the way"})
        with pytest.raises(RaftosError, match="--no-trash"):
            await fs.sync("local", "/d", both=True)
        assert read("local") == FILES
        assert not (await fs.sync("local", "/d", both=True, trash=False)).trash
        assert read("local") == {"a": "theirs", "b": "b"}

    synced(scenario)


def old_run(folder, days, size_bytes):
    name = f"{datetime.now(UTC) - timedelta(days=days):%Y%m%dT%H%M%S.%fZ}-{size_bytes}"
    write({folder / name / str(days): ""})


def ages_in(folder):
    return sorted(each.name for each in folder.glob("*/*"))


def test_trash_is_bounded_in_age_and_size_except_for_its_latest_run(tmp_path, monkeypatch):
    folder = tmp_path / "trash"
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: SimpleNamespace(free=100 * MB))
    for days, size_bytes in {1: 50 * MB, 2: 10 * MB, 3: 10 * MB, 4: MB, 31: 1}.items():
        old_run(folder, days, size_bytes)
    write({folder / "notes/mine": ""})
    Trash({"": folder}).close(prunes=True)
    assert ages_in(folder) == ["1", "2", "4", "mine"]
    write({tmp_path / "model": ""})
    Trash({"": folder}).keep("/model", tmp_path / "model")
    assert ages_in(folder) == ["2", "4", "mine", "model"]


def test_two_way_sync_also_expires_the_trash_of_earlier_downloads(synced):
    async def scenario(_api, fs):
        folder = hash_cache.cache_folder() / "trash"
        old_run(folder, 31, 1)
        await fs.sync("local", "/d", both=True)
        assert not ages_in(folder)

    synced(scenario)


def test_copy_to_another_disk_does_not_fill_it(tmp_path, monkeypatch):
    write({tmp_path / "large": "x" * 60_000})
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: SimpleNamespace(free=100_000))
    monkeypatch.setattr(os, "link", failing(errno.EXDEV))
    monkeypatch.setattr(Path, "rename", failing(errno.EXDEV))
    with pytest.raises(OSError, match="fill up"):
        Trash({"": tmp_path / "trash"}).keep("/large", tmp_path / "large")


@on_linux
@pytest.mark.parametrize("options", [{"both": True}, {"down": True, "delete": True, "force": True}])
def test_open_file_is_neither_replaced_nor_deleted(synced, options):
    async def scenario(_api, fs):
        await change_stored(fs)
        await fs.put("/d/b", b"theirs")
        with Path("local/a").open("a"), Path("local/sub/c").open("a"), Path("local/b").open():
            done = await fs.sync("local", "/d", **options)
        assert [each.path for each in done.skipped] == ["local/a", "local/sub/c"]
        assert read("local") == FILES | {"b": "theirs"}
        assert not (await fs.sync("local", "/d", **options)).skipped
        assert read("local") == {"a": "theirs", "b": "theirs"}

    synced(scenario)


@on_linux
def test_open_file_is_uploaded_but_not_renamed_for_a_conflict(synced):
    async def scenario(_api, fs):
        with Path("local/sub/c").open("a", buffering=1) as log:
            log.write("1\n")
            assert not (await fs.sync("local", "/d", both=True)).skipped
            assert await fs.cat("/d/sub/c") == b"c1\n"
            await fs.rm("/d/sub", recursive=True)
            await fs.put("/d/sub", b"a file")
            log.write("2\n")
            assert [each.path for each in (await fs.sync("local", "/d", both=True)).skipped] == ["local/sub"]
            assert read("local") == FILES | {"sub/c": "c1\n2\n"}
        [conflict] = (await fs.sync("local", "/d", both=True)).conflicts
        assert await fs.cat(f"/d/{conflict.copy}/c") == b"c1\n2\n"

    synced(scenario)


@on_linux
def test_file_that_is_opened_during_a_sync_stays(synced, monkeypatch):
    opened = []

    async def start_writer():
        opened.append(Path("local/a").open("a"))  # noqa: SIM115 - closed below

    async def scenario(_api, fs):
        await fs.put("/d/a", b"theirs")
        after_planning(monkeypatch, start_writer)
        with pytest.raises(Conflict, match="opened for writing"):
            await fs.sync("local", "/d", both=True)
        opened[0].close()
        assert read("local") == FILES

    synced(scenario)


@on_linux
def test_second_write_through_a_memory_map_is_sent(synced, monkeypatch):
    monkeypatch.setattr(hash_cache, "RECENT_NS", 0)

    async def scenario(_api, fs):
        with Path("local/a").open("r+b") as file:
            pages = mmap.mmap(file.fileno(), 0)
        with pages:
            pages[:] = b"1"
            await fs.sync("local", "/d", both=True)
            pages[:] = b"2"  # The page is writable already, so no time changes.
        await fs.sync("local", "/d", both=True)
        assert await fs.cat("/d/a") == b"2"

    synced(scenario)
