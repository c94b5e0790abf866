"""A two-way sync that is killed at any of its writes: the next one ends as if it had not been killed."""

# ruff: noqa: ASYNC240 - the test is the user, who edits files between the calls

import os
import re
import shutil
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from raftos.client.files.dir_sync import engine
from raftos.client.files.dir_sync.record import Record
from raftos.errors import RaftosError
from tests.trees import read, write
from tests.unit.api.restricted import run

LOCAL_WRITES = [
    *((Record, name) for name in ("write", "write_conflicts", "forget_conflicts")),
    *((Path, name) for name in ("mkdir", "rename", "replace", "unlink", "rmdir", "chmod")),
]


@pytest.fixture(autouse=True)
def _directory(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("raftos.client.files.staging.sync_paths", lambda _paths: None)  # For speed.
    former = os.umask(0o022)
    yield
    os.umask(former)


async def sync_until(fs, name, writes):
    """Let a sync make this many writes, and no later one. Return whether it needed more."""
    made = count()
    refused = []

    def guarded(function):
        def call(*arguments, **more):
            if next(made) >= writes:
                refused.append(function)
                raise RaftosError("killed")
            return function(*arguments, **more)

        return call

    with pytest.MonkeyPatch.context() as patch, suppress(RaftosError):
        for owner, attribute in (*LOCAL_WRITES, (fs._core, "command"), (fs, "put")):
            patch.setattr(owner, attribute, guarded(getattr(owner, attribute)))
        await fs.sync(name, f"/{name}", both=True)
    return bool(refused)


def state_of(directory):
    return {
        re.sub(r"conflict-.*", "conflict", str(each.relative_to(directory))): (
            oct(each.stat().st_mode),
            each.is_file() and each.read_text(),
        )
        for each in Path(directory).rglob("*")
        if ".raftos-sync" not in each.parts
        and each.suffix != ".part"  # A sync deletes them only once their process has ended.
    }


def new_folders(here, there):
    write({f"{here}/private/a": "a", f"{there}/team/a": "a"})
    Path(here, "private").chmod(0o700)
    Path(there, "team").chmod(0o775)


def edit_in_read_only_folder(_here, there):
    write({f"{there}/fixed/a": "new"})


def conflict(here, there):
    write({f"{here}/a": "mine", f"{there}/a": "theirs"})


def other_kinds(here, there):
    Path(here, "a").unlink()
    shutil.rmtree(f"{there}/sub")
    write({f"{here}/a/inner": "inner", f"{there}/sub": "file"})


@pytest.mark.slow
@pytest.mark.parametrize("change", [new_folders, edit_in_read_only_folder, conflict, other_kinds])
def test_next_sync_finishes_the_work(tmp_path, change):
    async def result_after(fs, name, writes):
        other = f"{name}-other"
        write({f"{name}/{path}": path for path in ("a", "sub/a", "fixed/a")})
        Path(name, "fixed").chmod(0o555)
        for each in (name, other):
            await fs.sync(each, f"/{name}", both=True)
        Path(other, "fixed").chmod(0o755)
        change(name, other)
        Path(other, "fixed").chmod(0o555)
        await fs.sync(other, f"/{name}", both=True)
        was_killed = await sync_until(fs, name, writes)
        for each in (name, other):
            await fs.sync(each, f"/{name}", both=True)
        return was_killed, state_of(name), state_of(other)

    async def scenario(_api, client):
        _, wanted, _ = await result_after(client.files, "whole", 1_000)
        for writes in count(1):
            was_killed, here, there = await result_after(client.files, f"killed{writes}", writes)
            assert here == wanted, writes
            assert there == wanted, writes
            if not was_killed:
                break

    run(tmp_path, scenario)


async def sync_without_its_result(fs, step, **options):
    """Kill a sync of `local` at the start of a step."""

    async def die(*_arguments, **_options):
        patch.setattr(Record, "write", lambda *_: None)
        raise RaftosError("killed")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(engine.Sync, step, die)
        with pytest.raises(RaftosError, match="killed"):
            await fs.sync("local", "/d", both=True, **options)


def test_merge_that_is_killed_after_a_rename_deletes_nothing(tmp_path):
    async def scenario(_api, client):
        write({"local/a": "a", "local/b": "b", "local/c": "c"})
        await client.files.sync("local", "/d", both=True)
        write({"local/a": "mine"})
        Path("local/b").unlink()
        await sync_without_its_result(client.files, "_apply", force=True)
        await client.files.sync("local", "/d", both=True)
        assert sorted(read("local").values()) == ["a", "b", "c", "mine"]

    run(tmp_path, scenario)


def test_mode_that_is_set_after_a_kill_stays(tmp_path):
    async def scenario(_api, client):
        write({"local/sub/key": "secret"})
        await sync_without_its_result(client.files, "_set_attributes")
        Path("local/sub/key").chmod(0o600)
        for name in ("local", "other"):
            await client.files.sync(name, "/d", both=True)
            assert Path(name, "sub/key").stat().st_mode & 0o777 == 0o600

    run(tmp_path, scenario)


def test_file_that_is_restored_after_a_kill_stays(tmp_path):
    async def scenario(_api, client):
        fs = client.files
        write({"local/a": "a", "local/b": "b"})
        await fs.sync("local", "/d", both=True)
        write({"local/a": "mistake"})
        Path("local/b").unlink()
        await sync_without_its_result(fs, "_set_attributes")
        await fs.restore("/d/a", version=1)
        await fs.restore("/d/b")
        await fs.sync("local", "/d", both=True)
        assert await fs.cat("/d/a") == b"a"
        assert await fs.cat("/d/b") == b"b"

    run(tmp_path, scenario)
