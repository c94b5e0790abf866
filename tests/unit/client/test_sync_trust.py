"""A difference on a side that is not the recorded one is nobody's change."""

# ruff: noqa: ASYNC240 - the test is the user, who edits files between the calls

import os
import shutil
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from raftos.client.files.dir_sync import engine, marker
from raftos.client.files.dir_sync.record import locked
from raftos.common.home import home
from raftos.errors import Conflict, InvalidInput, RaftosError
from raftos.state.recovery import raised
from tests.trees import read, write
from tests.unit.api.restricted import client_of, restricted_token, run
from tests.unit.client.sync_history import Past
from tests.unit.client.test_sync_record import FILES, synced

__all__ = ["synced"]  # Imported fixtures.


@pytest.fixture
def past(monkeypatch):
    return Past(monkeypatch)


async def lose_writes(fs):
    await fs.put("/d/a", b"older")
    await fs.rm("/d/b")


def names_of(done):
    return [each.path for each in done.skipped]


def test_recovery_needs_a_merge(synced, past):
    async def scenario(_api, fs):
        await lose_writes(fs)
        past.recoveries += 1
        with pytest.raises(InvalidInput, match=r"recovered.*--force"):
            await fs.sync("local", "/d", both=True)
        assert read("local") == FILES
        await fs.sync("local", "/d", both=True, force=True)
        assert sorted(read("local").values()) == ["a", "b", "c", "older"]

    synced(scenario)


def test_recovery_that_lost_only_a_mode_needs_no_merge(synced, past):
    async def scenario(_api, fs):
        Path("local/a").chmod(0o600)
        await fs.sync("local", "/d", both=True)
        write({"public/a": "a"})
        await fs.put("/d/a", Path("public/a"), preserve=True)
        past.recoveries += 1
        for name in ("local", "other"):
            await fs.sync(name, "/d", both=True)
            assert Path(name, "a").stat().st_mode & 0o777 == 0o600

    synced(scenario)


def test_download_after_a_recovery_keeps_local_files(synced, past):
    async def scenario(_api, fs):
        await lose_writes(fs)
        past.recoveries += 1
        for _ in range(2):
            assert names_of(await fs.sync("local", "/d", down=True, delete=True)) == ["local/a", "local/b"]
        assert read("local") == FILES

    synced(scenario)


def test_recovery_during_the_listing_changes_nothing(synced, past, monkeypatch):
    list_sides = engine.list_sides

    async def scenario(_api, fs):
        async def after_recovery(*arguments):
            await lose_writes(fs)
            past.recoveries += 1
            return await list_sides(*arguments)

        monkeypatch.setattr(engine, "list_sides", after_recovery)
        with pytest.raises(Conflict, match="recovered"):
            await fs.sync("local", "/d", both=True)
        assert read("local") == FILES

    synced(scenario)


@pytest.mark.parametrize("options", [{"both": True}, {"down": True, "delete": True}])
def test_narrowed_grant_deletes_nothing(synced, options):
    async def scenario(api, fs):
        async with client_of(api) as admin:
            token = (await restricted_token(admin, write=["files:/d/sub"])).token
        await fs.put("/d/sub/new", b"new")
        await fs.rm("/d/sub/c")
        async with client_of(api, token) as narrowed:
            for _ in range(2):
                assert names_of(await narrowed.files.sync("local", "/d", **options)) == ["/d", "/d/a", "/d/b"]
        assert read("local") == {"a": "a", "b": "b", "sub/new": "new"}
        await fs.rm("/d/a")
        assert (await fs.sync("local", "/d", **options)).deleted == 1

    synced(scenario)


def test_download_reports_the_files_that_a_narrowed_grant_leaves_outdated(synced):
    async def scenario(api, fs):
        async with client_of(api) as admin:
            token = (await restricted_token(admin, write=["files:/d/sub"])).token
        await fs.put("/d/a", b"newer")
        write({"local/own": "own"})
        async with client_of(api, token) as narrowed:
            for _ in range(2):
                assert names_of(await narrowed.files.sync("local", "/d", down=True)) == ["/d", "/d/a", "/d/b"]

    synced(scenario)


@pytest.mark.parametrize("options", [{"both": True}, {"delete": True}])
def test_locale_that_cannot_spell_a_name_deletes_nothing(synced, monkeypatch, options):
    async def scenario(_api, fs):
        write({"local/Büro/plan": "plan"})
        await fs.sync("local", "/d", **options)
        monkeypatch.setattr(sys, "getfilesystemencoding", lambda: "ascii")
        Path("local/Büro").rename(os.fsdecode(b"local/B\xfcro"))  # That locale cannot decode the name.
        assert "/d/Büro" in names_of(await fs.sync("local", "/d", **options))
        assert await fs.cat("/d/Büro/plan") == b"plan"

    synced(scenario)


@pytest.mark.parametrize("copy", [shutil.copy2, os.link])
def test_incomplete_copy_deletes_nothing(synced, copy):
    async def scenario(_api, fs):
        shutil.copytree("local", "copy", ignore=shutil.ignore_patterns("b"), copy_function=copy)
        with pytest.raises(InvalidInput, match="replaced"):
            await fs.sync("copy", "/d", both=True)
        await fs.sync("copy", "/d", both=True, exclude=["b"])
        await fs.sync("copy", "/d", both=True)
        assert read("copy") == FILES

    synced(scenario)


def test_hard_linked_copy_does_not_make_the_original_delete_its_new_files(synced):
    """After `cp -al`, both directories have one record."""

    async def scenario(_api, fs):
        shutil.copytree("local", "copy", copy_function=os.link)
        write({"copy/new": "new"})
        await fs.sync("copy", "/d", both=True)
        with pytest.raises(InvalidInput, match="replaced"):
            await fs.sync("local", "/d", both=True)
        assert await fs.cat("/d/new") == b"new"

    synced(scenario)


def test_second_copy_without_times_is_not_taken_for_the_first(synced):
    """After `cp -r`, the id's ctime equals its mtime, as it always does on FAT."""

    def copy_with_new_times(source, destination):
        Path(destination).write_bytes(Path(source).read_bytes())

    async def scenario(_api, fs):
        shutil.copytree("local", "copy", copy_function=copy_with_new_times)
        await fs.sync("copy", "/d", both=True)
        Path("copy").rename("backup")
        shutil.copytree(
            "backup", "copy", ignore=shutil.ignore_patterns("b"), copy_function=copy_with_new_times
        )
        with pytest.raises(InvalidInput, match="replaced"):
            await fs.sync("copy", "/d", both=True)
        Path("backup/b").unlink()
        assert (await fs.sync("backup", "/d", both=True)).deleted == 1

    synced(scenario)


@pytest.mark.parametrize("left_out", [["b"], ["b", ".raftos-sync"]])
def test_upload_from_a_copy_of_a_shared_directory_keeps_what_differs(synced, left_out):
    async def scenario(_api, fs):
        Path("local").rename("original")
        shutil.copytree("original", "local", ignore=shutil.ignore_patterns(*left_out))
        write({"local/a": "older"})
        assert names_of(await fs.sync("local", "/d", delete=True)) == ["/d/a", "/d/b"]

    synced(scenario)


@pytest.mark.parametrize("damage", [Path.unlink, lambda file: file.write_bytes(b"")])
def test_upload_from_a_shared_directory_without_its_record_keeps_what_differs(synced, damage):
    """An interrupted copy can have the marker's id, and neither the record nor all files."""

    async def scenario(_api, fs):
        [record] = Path("local").glob(".raftos-sync/*.record")
        damage(record)
        Path("local/b").unlink()
        await fs.put("/d/a", b"theirs")
        for _ in range(2):
            assert names_of(await fs.sync("local", "/d", delete=True)) == ["/d/a", "/d/b"]

    synced(scenario)


def test_record_in_the_directory_is_not_ignored_without_a_writable_home(synced, monkeypatch):
    async def scenario(_api, fs):
        await fs.put("/d/a", b"theirs")
        monkeypatch.setenv("RAFTOS_HOME", os.devnull)
        with pytest.raises(RaftosError, match="set RAFTOS_HOME"):
            await fs.sync("local", "/d")
        assert await fs.cat("/d/a") == b"theirs"
        assert (await fs.sync("local", "/elsewhere")).sent == len(FILES)

    synced(scenario)


def test_upload_from_a_replaced_directory_keeps_only_what_was_downloaded(synced):
    async def scenario(_api, fs):
        write({"site/own": "1", "site/gone": "1", "site/edited": "1"})
        await fs.sync("site", "/www")
        await fs.put("/www/edited", b"theirs")
        await fs.put("/www/new", b"theirs")
        await fs.sync("site", "/www", down=True)
        await fs.sync("site", "/www")
        for number, options, kept in (
            (2, {}, ["/www/edited", "/www/new"]),
            (3, {"force": True}, []),
            (4, {}, []),
        ):
            Path("site").rename(f"site{number}")
            write({"site/own": str(number), "site/edited": str(number)})
            assert names_of(await fs.sync("site", "/www", delete=True, **options)) == kept
            assert await fs.cat("/www/own") == str(number).encode()
            assert not await fs.version("/www/gone")

    synced(scenario)


def test_rolled_back_directory_gets_the_newer_files_again(synced):
    async def scenario(_api, fs):
        [record] = Path("local").glob(".raftos-sync/*.record")
        snapshot = record.read_bytes()
        write({"local/a": "newer", "local/new": "new"})
        await fs.sync("local", "/d", both=True)
        record.write_bytes(snapshot)
        write({"local/a": "a"})
        Path("local/new").unlink()
        await fs.sync("local", "/d", both=True)
        assert read("local") == FILES | {"a": "newer", "new": "new"}

    synced(scenario)


async def sync_as_0_12(fs):
    """Download `old`, and return its record, cut down to what that version stored."""
    await fs.sync("old", "/d", down=True)
    [record] = home().glob("sync/*.record")
    with closing(sqlite3.connect(record)) as db, db:
        db.execute("ALTER TABLE seen DROP COLUMN is_downloaded")
        place = msgspec.msgpack.decode(db.execute("SELECT encoded FROM place").fetchone()[0])
        old = {name: place[name] for name in ("identity", "mounts", "folder", "path", "inode")}
        db.execute("UPDATE place SET encoded = ?", (msgspec.msgpack.encode(old),))
    return record


def history_at(wall_s):
    return raised(0, int(wall_s * 1000))


def test_recovery_after_the_last_sync_of_0_12_needs_a_merge(synced, past):
    async def scenario(_api, fs):
        record = await sync_as_0_12(fs)
        await lose_writes(fs)
        past.recoveries = history_at(record.stat().st_mtime + 1)
        with pytest.raises(InvalidInput, match=r"recovered.*--force"):
            await fs.sync("old", "/d", both=True)
        assert read("old") == FILES

    synced(scenario)


def test_record_of_0_12_is_taken_over(synced, past):
    async def scenario(_api, fs):
        record = await sync_as_0_12(fs)
        past.recoveries = history_at(record.stat().st_mtime - 1)
        write({"old/a": "mine"})
        await fs.put("/d/b", b"theirs")
        done = await fs.sync("old", "/d", both=True)
        assert not done.conflicts
        assert not done.deleted
        assert read("old") == FILES | {"a": "mine", "b": "theirs"}
        assert not record.exists()

    synced(scenario)


def test_read_only_directory_is_uploaded_with_its_record(synced, monkeypatch):
    async def scenario(_api, fs):
        write({"local/a": "mine"})
        await fs.put("/d/b", b"theirs")
        before = read("local/.raftos-sync/trash"), sorted(Path("local/.raftos-sync").iterdir())
        monkeypatch.setattr(
            marker.os, "access", lambda path, mode: mode != marker.os.W_OK and Path(path).exists()
        )
        assert names_of(await fs.sync("local", "/d")) == ["/d/b"]
        assert await fs.cat("/d/a") == b"mine"
        assert (read("local/.raftos-sync/trash"), sorted(Path("local/.raftos-sync").iterdir())) == before
        with pytest.raises(RaftosError, match="cannot record a two-way sync"):
            await fs.sync("local", "/d", both=True)

    synced(scenario)


def test_users_of_one_directory_share_its_record_and_lock(synced, monkeypatch, tmp_path):
    async def scenario(api, fs):
        monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "colleague"))
        async with locked(Path("local"), 0, is_inside=True), client_of(api, timeout_s=0.2) as impatient:
            with pytest.raises(Conflict, match="another sync"):
                await impatient.files.sync("local", "/d", both=True)
        Path("local/a").unlink()
        assert (await fs.sync("local", "/d", both=True)).deleted == 1

    synced(scenario)


def test_users_of_one_directory_share_its_unreported_conflicts(synced, monkeypatch):
    async def scenario(_api, fs):
        await fs.put("/d/a", b"theirs")
        write({"local/a": "mine"})
        monkeypatch.setattr(engine.Sync, "mark_reported", lambda _sync: None)
        await fs.sync("local", "/d", both=True)
        [conflicts] = Path("local").glob(".raftos-sync/*.conflicts")
        assert conflicts.stat().st_mode & 0o777 == 0o666

    synced(scenario)


def test_one_way_syncs_leave_nothing_in_the_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    async def scenario(_api, client):
        for text in ("1", "2"):
            write({"site/a": text})
            await client.files.sync("site", "/www")
            await client.files.sync("mirror", "/www", down=True)

    run(tmp_path, scenario)
    assert [each.name for each in (*Path("site").iterdir(), *Path("mirror").iterdir())] == ["a", "a"]


@pytest.mark.parametrize("order", [("", "/sub"), ("/sub", "")])
def test_nested_syncs_share_what_they_saw(synced, order):
    async def scenario(_api, fs):
        await fs.sync("local/sub", "/d/sub", both=True)
        for text, part in zip(("edit", "c", "again", "last"), order * 2, strict=True):
            write({"local/sub/c": text})
            assert not (await fs.sync(f"local{part}", f"/d{part}", both=True)).conflicts
            assert await fs.cat("/d/sub/c") == text.encode()

    synced(scenario)
