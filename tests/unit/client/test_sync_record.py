"""What a sync does with its record, and when something changes or fails while it runs."""

# ruff: noqa: ASYNC240 - the test is the user, who edits files between the calls

import asyncio
import errno
import os
import shutil
from pathlib import Path

import msgspec
import pytest

from raftos.client.files.dir_sync import engine, transfers
from raftos.client.files.dir_sync.record import Record, locked
from raftos.client.files.local_names import is_alias
from raftos.common.home import home
from raftos.errors import Conflict, InvalidInput, RaftosError
from raftos.rpc.cluster import MEMBERS
from raftos.state.domains.files import Open
from tests.trees import read, write
from tests.unit.api.restricted import client_of, run

FILES = {"a": "a", "b": "b", "sub/c": "c"}


@pytest.fixture
def synced(tmp_path, monkeypatch):
    """Run `scenario(api, files)` after a two-way sync of `local` with `/d`."""
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    write({f"local/{name}": text for name, text in FILES.items()})

    def after_sync(scenario):
        async def whole(api, client):
            await client.files.sync("local", "/d", both=True)
            await scenario(api, client.files)

        run(tmp_path, whole)

    return after_sync


def after_planning(monkeypatch, change):
    apply = engine.Sync._apply

    async def late(*arguments, **options):
        monkeypatch.setattr(engine.Sync, "_apply", apply)
        await change()
        return await apply(*arguments, **options)

    monkeypatch.setattr(engine.Sync, "_apply", late)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_local_edit_during_a_sync_stays(synced, monkeypatch, is_deleted):
    async def edit():
        before = Path("local/a").stat()
        write({"local/a": "z"})
        os.utime("local/a", ns=(before.st_atime_ns, before.st_mtime_ns))

    async def scenario(_api, fs):
        await (fs.rm("/d/a") if is_deleted else fs.put("/d/a", b"theirs"))
        for path in ("/d/A", "/d/b"):
            await fs.put(path, b"theirs")
        after_planning(monkeypatch, edit)
        with pytest.raises(Conflict, match=r"^[^;]*'local/a' changed during the sync[^']*$"):
            await fs.sync("local", "/d", both=True)
        assert read("local") == FILES | {"a": "z", "A": "theirs", "b": "theirs"}

    synced(scenario)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_file_that_is_stored_again_during_a_sync_stays(synced, monkeypatch, is_deleted):
    async def scenario(_api, fs):
        async def replace():
            await fs.put("/other", b"theirs")
            await fs.rm("/d/a")
            await fs.mv("/other", "/d/a")  # It has the same version number.

        Path("local/a").unlink() if is_deleted else write({"local/a": "mine"})
        after_planning(monkeypatch, replace)
        with pytest.raises(Conflict):
            await fs.sync("local", "/d", both=True)
        assert await fs.cat("/d/a") == b"theirs"

    synced(scenario)


@pytest.mark.parametrize("options", [{"both": True}, {"delete": True}])
def test_undo_after_a_killed_sync_is_carried(synced, monkeypatch, options):
    async def scenario(_api, fs):
        write({"local/a": "mistake"})
        Path("local/b").unlink()
        with monkeypatch.context() as patch:

            async def die(*_arguments):
                patch.setattr(Record, "write", lambda *_: None)

            patch.setattr(engine.Sync, "_set_attributes", die)
            await fs.sync("local", "/d", **options)
        write({"local/a": "a", "local/b": "b"})
        assert (await fs.sync("local", "/d", **options)).sent == 2
        assert read("local") == FILES

    synced(scenario)


def test_new_mode_of_an_entry_that_is_deleted_during_a_sync_is_no_error(synced, monkeypatch):
    async def scenario(_api, fs):
        Path("local/sub").chmod(0o700)
        after_planning(monkeypatch, lambda: fs.rm("/d/sub", recursive=True))
        await fs.sync("local", "/d", both=True)
        assert (await fs.sync("local", "/d", both=True)).deleted == 1

    synced(scenario)


def test_full_disk_loses_nothing(synced, monkeypatch):
    def fail(_paths):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    async def scenario(_api, fs):
        await fs.put("/d/a", b"theirs")
        await fs.rm("/d/b")
        write({"local/a": "mine"})
        with monkeypatch.context() as patch:
            patch.setattr("raftos.client.files.staging.sync_paths", fail)
            with pytest.raises(RaftosError, match="No space"):
                await fs.sync("local", "/d", both=True)
        await fs.sync("local", "/d", both=True)
        assert sorted(read("local").values()) == ["c", "mine", "theirs"]

    synced(scenario)


@pytest.mark.parametrize(
    "damage", [Path.unlink, lambda file: os.truncate(file, 5000), lambda file: file.write_text("x" * 999)]
)
def test_damaged_record_counts_as_none(synced, damage):
    async def scenario(_api, fs):
        [record] = Path("local").glob(".raftos-sync/*.record")
        damage(record)
        Path("local/a").unlink()
        await fs.rm("/d/b")
        assert (await fs.sync("local", "/d", both=True)).deleted == 0
        assert read("local") == FILES
        Path("local/a").unlink()
        assert (await fs.sync("local", "/d", both=True)).deleted == 1

    synced(scenario)


@pytest.mark.parametrize("renamed", [{}, {"cluster": "old"}])
def test_restored_cluster_overwrites_and_deletes_nothing(synced, monkeypatch, renamed):
    async def scenario(_api, fs):
        ask = fs._core.ask

        async def with_new_id(verb, request):
            answer = await ask(verb, request)
            return msgspec.structs.replace(answer, cluster_id="new", **renamed) if verb is MEMBERS else answer

        await fs.put("/d/a", b"older")
        await fs.rm("/d/b")
        monkeypatch.setattr(fs._core, "ask", with_new_id)
        with pytest.raises(InvalidInput, match=r"restored.*--force"):
            await fs.sync("local", "/d", both=True)
        done = await fs.sync("local", "/d", down=True, delete=True)
        assert [each.path for each in done.skipped] == ["local/a", "local/b"]
        assert read("local") == FILES
        await fs.sync("local", "/d", both=True, force=True)
        assert sorted(read("local").values()) == ["a", "b", "c", "older"]

    synced(scenario)


def test_syncs_of_one_directory_exclude_each_other(synced):
    async def scenario(api, fs):
        async with locked(Path("local"), 0), client_of(api, timeout_s=0.2) as impatient:
            with pytest.raises(Conflict, match="another sync"):
                await impatient.files.sync("./local/", "/other")
        results = await asyncio.gather(fs.sync("local", "/other"), fs.sync("local", "/other"))
        assert sorted(each.sent for each in results) == [0, 3]

    synced(scenario)


def test_own_records_are_not_synced(synced):
    async def scenario(_api, fs):
        shutil.copytree("local", home() / "local")
        await fs.sync(home(), "/home")
        assert [each.name async for each in fs.ls("/home")] == ["local"]

    synced(scenario)


def test_unchanged_sync_opens_no_stored_file(synced, monkeypatch):
    async def scenario(_api, fs):
        query = fs._core.query
        asked = []
        monkeypatch.setattr(
            fs._core, "query", lambda *args, **more: asked.append(args[0]) or query(*args, **more)
        )
        assert (await fs.sync("local", "/d")).same == 3
        assert not any(isinstance(each, Open) for each in asked)

    synced(scenario)


def test_name_that_the_filesystem_takes_for_another_is_reported(synced, monkeypatch):
    lexists = os.path.lexists

    async def scenario(_api, fs):
        await fs.put("/d/A", b"theirs")
        monkeypatch.setattr(
            transfers.os.path, "lexists", lambda path: lexists(Path(path).with_name(Path(path).name.lower()))
        )
        assert not is_alias(Path("local/a"))
        with pytest.raises(Conflict, match="differs only in case"):
            await fs.sync("local", "/d", both=True)
        assert read("local") == FILES

    synced(scenario)


def test_failed_sync_names_its_conflict_copies(synced, monkeypatch):
    def fail(_paths):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    async def scenario(_api, fs):
        await fs.put("/d/a", b"theirs")
        write({"local/a": "mine"})
        monkeypatch.setattr("raftos.client.files.staging.sync_paths", fail)
        with pytest.raises(RaftosError, match=r"No space.*'a\.conflict-"):
            await fs.sync("local", "/d", both=True)

    synced(scenario)


def test_only_one_way_syncs_work_without_a_writable_home(synced, monkeypatch):
    async def scenario(_api, fs):
        monkeypatch.setenv("RAFTOS_HOME", os.devnull)
        write({"site/a": "new", "copy/a": "old"})
        assert not (await fs.sync("site", "/d")).recorded
        with pytest.raises(RaftosError, match="--no-trash"):
            await fs.sync("copy", "/d", down=True)
        assert read("copy") == FILES | {"a": "old"}
        await fs.sync("copy", "/d", down=True, trash=False)
        assert read("copy") == FILES | {"a": "new"}
        with pytest.raises(RaftosError, match="RAFTOS_HOME"):
            await fs.sync("local", "/d", both=True)

    synced(scenario)


def test_record_that_has_become_read_only_is_not_ignored(synced, monkeypatch):
    def fail():
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    async def scenario(_api, fs):
        await fs.put("/d/a", b"theirs")
        monkeypatch.setattr("raftos.client.files.dir_sync.record.make_cache_folder", fail)
        with pytest.raises(RaftosError, match="RAFTOS_HOME"):
            await fs.sync("local", "/d")
        assert await fs.cat("/d/a") == b"theirs"

    synced(scenario)


class Killed(BaseException):
    """No handler of the sync catches it."""


async def sync_until_killed(fs, monkeypatch, owner, step):
    """Cause a conflict on `a`, and end its sync at the start of a step."""

    def die(*_arguments, **_options):
        raise Killed

    await fs.put("/d/a", b"theirs")
    write({"local/a": "mine"})
    with monkeypatch.context() as patch:
        patch.setattr(owner, step, die)
        with pytest.raises(Killed):
            await fs.sync("local", "/d", both=True)


@pytest.mark.parametrize(
    ("owner", "step"),
    [(Path, "rename"), (engine.Sync, "_apply"), (engine.Sync, "_set_attributes"), (engine, "log_problems")],
)
def test_conflict_of_a_killed_sync_is_reported_once(synced, monkeypatch, owner, step):
    async def scenario(_api, fs):
        await sync_until_killed(fs, monkeypatch, owner, step)
        assert len((await fs.sync("local", "/d", both=True, dry_run=True)).conflicts) == 1
        [conflict] = (await fs.sync("local", "/d", both=True)).conflicts
        assert conflict.path == "a"
        assert read("local") == FILES | {"a": "theirs", conflict.copy: "mine"}
        assert not (await fs.sync("local", "/d", both=True)).conflicts

    synced(scenario)


@pytest.mark.parametrize("is_edited_here", [False, True])
def test_new_mode_and_an_edit_on_the_other_side_both_stay(synced, is_edited_here):
    async def scenario(_api, fs):
        await fs.sync("other", "/d", both=True)
        edited, private = ("local", "other") if is_edited_here else ("other", "local")
        write({f"{edited}/a": "secret"})
        edited_ns = Path(edited, "a").stat().st_mtime_ns
        Path(private, "a").chmod(0o600)
        await fs.sync("other", "/d", both=True)
        for directory in ("local", "other"):
            await fs.sync(directory, "/d", both=True)
            file = Path(directory, "a")
            assert file.read_text() == "secret"
            assert file.stat().st_mode & 0o777 == 0o600
            assert file.stat().st_mtime_ns == edited_ns

    synced(scenario)


def test_private_directory_stays_private_after_an_interrupted_upload(synced, monkeypatch):
    async def die(*_arguments):
        raise Killed

    async def scenario(_api, fs):
        write({"local/private/key": "secret"})
        Path("local/private").chmod(0o700)
        with monkeypatch.context() as patch:
            patch.setattr(transfers.SyncUpload, "_transfer", die)
            with pytest.raises(Killed):
                await fs.sync("local", "/d", both=True)
        await fs.sync("local", "/d", both=True)
        await fs.sync("other", "/d", both=True)
        assert Path("other/private").stat().st_mode & 0o777 == 0o700

    synced(scenario)
