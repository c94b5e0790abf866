"""`sync_watch` in each direction."""

# ruff: noqa: ASYNC240 - the test is the user, who edits files between the calls

import asyncio
import errno
import mmap
import os
import shutil
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path

import pytest

from raftos.client.files.dir_sync import disks, engine, watch
from raftos.errors import InvalidInput, NoQuorum
from tests.trees import read, write
from tests.unit.api.restricted import run
from tests.unit.client.sync_history import Past
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


@pytest.fixture(autouse=True)
def _directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(watch, "QUIET_S", 0.2)
    write({"ann/a": "a", "ann/sub/b": "b", "ann/other/c": "c"})


@asynccontextmanager
async def watching(fs, local, **options):
    results = []

    async def follow():
        async for done in fs.sync_watch(local, "/d", **options):
            results.append(done)  # noqa: PERF401 - the test reads it meanwhile

    task = asyncio.create_task(follow())
    try:
        await until(lambda: results or task.done())
        yield task
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError, InvalidInput):
            await task


def has(directory, files):
    with suppress(OSError):
        return read(directory) == files


@pytest.mark.parametrize(
    ("ann", "bob"), [({"both": True}, {"both": True}), ({"delete": True}, {"down": True, "delete": True})]
)
def test_changes_arrive_without_a_listing_of_the_tree(tmp_path, monkeypatch, ann, bob):
    listed = []
    list_sides = engine.list_sides

    async def noting(*arguments):
        listing = await list_sides(*arguments)
        listed.extend(listing.local.nodes | listing.stored.nodes)
        return listing

    async def scenario(_api, client):
        fs = client.files
        async with watching(fs, "ann", exclude=["*.o"], **ann), watching(fs, "bob", **bob):
            await until(lambda: has("bob", read("ann")))
            for text in ("1", "2"):  # Meanwhile, each stream causes one more listing when it connects.
                write({"ann/a": text})
                await until(lambda: has("bob", read("ann")))
            monkeypatch.setattr(engine, "list_sides", noting)
            write({"ann/new/deep/d": "d", "ann/draft": "saved", "ann/x.o": ""})
            Path("ann/draft").replace("ann/a")
            Path("ann/sub").rename("ann/moved")
            await until(lambda: has("bob", {"a": "saved", "moved/b": "b", "other/c": "c", "new/deep/d": "d"}))
            Path("ann/a").unlink()
            shutil.rmtree("ann/new")
            write({"ann/a/e": "e", "ann/new": "file"})
            await until(lambda: has("bob", {"a/e": "e", "moved/b": "b", "other/c": "c", "new": "file"}))
            await fs.put("/outside/f", b"f")
            await fs.mv("/outside", "/d/inside")
            await until(Path("bob/inside/f").exists)
            assert not Path("bob/sub").exists()
            assert "/other/c" not in listed

    run(tmp_path, scenario)


def test_file_that_is_being_written_waits(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "QUIET_S", 3600)
    os.utime("ann/a", (0, 0))

    async def scenario(_api, client):
        async with watching(client.files, "ann"):
            assert await client.files.version("/d/a") == 1
            assert await client.files.version("/d/sub/b") == 0

    run(tmp_path, scenario)


def test_outage_and_lost_events_only_delay_a_change(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "RESCAN_S", 0.3)
    monkeypatch.setattr(watch.Watch, "_note_event", lambda *_: None)
    failures = [NoQuorum("no leader")] * 2
    list_sides = engine.list_sides

    async def failing(*arguments):
        if failures:
            raise failures.pop()
        return await list_sides(*arguments)

    async def scenario(_api, client):
        async with watching(client.files, "ann", both=True):
            monkeypatch.setattr(engine, "list_sides", failing)
            await client.files.put("/d/new", b"new")
            await until(Path("ann/new").exists)
            assert not failures

    run(tmp_path, scenario)


@pytest.mark.parametrize("left", [{}, {"ann/stray": "stray"}])
def test_replaced_directory_deletes_nothing(tmp_path, left):
    async def scenario(_api, client):
        await client.files.sync("ann", "/d")
        async with watching(client.files, "ann", both=True) as task:
            Path("ann").rename("unmounted")
            Path("ann").mkdir()
            write(left)
            await client.files.put("/d/new", b"new")
            await until(task.done)
            assert isinstance(task.exception(), InvalidInput)
        assert (await client.files.du("/d")).files == 4

    run(tmp_path, scenario)


def test_conflict_before_an_outage_is_reported(tmp_path, monkeypatch):
    apply = engine.Sync._apply

    async def fail_once(*_arguments, **_options):
        monkeypatch.setattr(engine.Sync, "_apply", apply)
        raise NoQuorum("no quorum")

    async def scenario(_api, client):
        fs = client.files
        await fs.put("/d/a", b"theirs")
        os.utime("ann/a", (0, 0))
        monkeypatch.setattr(engine.Sync, "_apply", fail_once)
        async with aclosing(fs.sync_watch("ann", "/d", both=True)) as results:
            assert [each.path for each in (await anext(results)).conflicts] == ["a"]
            await fs.put("/d/new", b"new")
            assert not (await anext(results)).conflicts

    run(tmp_path, scenario)


def test_file_that_keeps_growing_is_sent(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "QUIET_S", 3600)
    monkeypatch.setattr(watch, "BUSY_S", 0.3)

    def grow():
        with Path("ann/a").open("a") as log:
            log.write("line\n")
        return Path("bob/a").exists()

    async def scenario(_api, client):
        async with watching(client.files, "ann"), watching(client.files, "bob", down=True):
            await until(grow)

    run(tmp_path, scenario)


def test_download_replaces_a_file_once_it_is_closed(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(watch, "BUSY_S", 0.3)
    os.utime("ann/a", (0, 0))  # The first run leaves out a file that was written a moment ago.

    async def scenario(_api, client):
        await client.files.sync("ann", "/d")
        await client.files.put("/d/a", b"theirs")
        with Path("ann/a").open("a") as log:  # noqa: ASYNC230
            async with watching(client.files, "ann", down=True):
                assert "open for writing" in caplog.text
                log.close()
                await until(lambda: Path("ann/a").read_text() == "theirs")

    run(tmp_path, scenario)


def test_recovery_ends_a_two_way_watch(tmp_path, monkeypatch):
    past = Past(monkeypatch)

    async def scenario(_api, client):
        await client.files.sync("ann", "/d")
        async with watching(client.files, "ann", both=True) as task:
            past.recoveries += 1
            await client.files.rm("/d/a")
            await until(task.done)
            assert isinstance(task.exception(), InvalidInput)
        assert Path("ann/a").exists()

    run(tmp_path, scenario)


@pytest.mark.parametrize("cause", ["max_user_watches", "nfs4"])
def test_watch_says_that_it_is_polling(tmp_path, monkeypatch, caplog, cause):
    def at_limit(*_arguments):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(watch, "POLL_S", 0.2)
    monkeypatch.setattr(watch, "IDLE_FACTOR", 0)
    if cause == "nfs4":
        monkeypatch.setattr(disks, "filesystem_type", lambda _path: cause)
        monkeypatch.setattr(watch.Watch, "_note_local", lambda *_: None)
    else:
        monkeypatch.setattr("inotify_simple.INotify.add_watch", at_limit)

    async def scenario(_api, client):
        async with watching(client.files, "ann"), watching(client.files, "bob", down=True):
            for text in ("1", "2"):
                write({"ann/sub/b": text})
                await until(lambda: has("bob", read("ann")))

    run(tmp_path, scenario)
    [message] = [each for each in caplog.messages if "polled" in each]
    assert cause in message


def test_upload_of_a_mapped_file_does_not_cause_the_next(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "BUSY_S", 3600)
    with Path("ann/a").open("r+b") as file:
        pages = mmap.mmap(file.fileno(), 0)
    pages[:] = b"1"
    os.utime("ann/a", (0, 0))

    async def scenario(_api, client):
        fs = client.files
        async with watching(fs, "ann", both=True):
            await fs.put("/d/first", b"")
            await until(Path("ann/first").exists)
            scopes = []
            scope_of = watch.scope_of
            monkeypatch.setattr(watch, "scope_of", lambda *given: scopes.extend(given[2]) or scope_of(*given))
            for name in ("a", "last"):
                await fs.put(f"/d/{name}", b"1")
            await until(Path("ann/last").exists)
            assert "/a" not in scopes

    with pages:
        run(tmp_path, scenario)
