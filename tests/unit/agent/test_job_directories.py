"""Nodes share the root of jobs' directories with each other, and its parent with all local users."""

import asyncio
import fcntl
import os
from pathlib import Path

import pytest

from raftos.agent import job_directories
from raftos.agent.job_directories import JobDirectories, RootSettings
from raftos.agent.supervisor.directory_locks import DirectoryLocks
from raftos.encryption import fscrypt
from raftos.encryption.storage import locked
from raftos.errors import Conflict
from raftos.launcher.layout import renewed_token_file
from tests.cluster.harness.disks import Image
from tests.trees import read, write

pytestmark = pytest.mark.real_time


@pytest.fixture(autouse=True)
def _no_wait(monkeypatch):
    monkeypatch.setattr(job_directories, "RELEASE_S", 0)


def node(parent, name, is_running=lambda _run: True, key_id=None):
    (parent / name).mkdir(exist_ok=True)
    return JobDirectories(RootSettings(parent, 0o711, key_id), parent / name, is_running)


async def start(directories, run, cluster="one"):
    """Claim a path, and fill it as the supervisor and the job would."""
    directory = await directories.claim(cluster, run)
    if directory:
        directory.mkdir()
        (directory / "state").write_text(run)
    return directory


async def test_next_attempt_waits_for_the_path_on_another_node(tmp_path, monkeypatch):
    monkeypatch.setattr(job_directories, "RELEASE_S", 60)
    first = node(tmp_path, "a")
    directory = await start(first, "7.2-1")
    asyncio.get_running_loop().call_later(0.1, first.release, ["7.2-1"])
    assert await start(node(tmp_path, "b"), "7.2-2") == directory
    first.release(["7.2-1"])
    assert read(directory) == {"state": "7.2-2"}


@pytest.mark.parametrize("name", ["a", "b"])
async def test_path_is_held_even_before_its_directory_exists(tmp_path, name):
    assert await node(tmp_path, "a").claim("one", "7-1")
    assert await node(tmp_path, name).claim("one", "7-2") is None
    assert await node(tmp_path, name).claim("two", "7-2")


async def test_restarted_node_removes_only_its_own_ended_attempts(tmp_path):
    ended = await start(node(tmp_path, "a"), "7.1-1", "before a restore")
    running = await start(node(tmp_path, "a"), "7.2-1")
    foreign = await start(node(tmp_path, "b"), "7.3-1")
    restarted = node(tmp_path, "a", lambda run: run == "7.2-1")
    restarted.recover()
    assert not any(ended.parent.iterdir())
    assert running.exists()
    restarted.release(["7.2-1", "7.3-1"])
    assert read(foreign.parent) == {"7.3/state": "7.3-1"}


async def test_directory_without_a_claim_is_neither_used_nor_removed(tmp_path):
    directories = node(tmp_path, "a")
    directories.reserve_root("one")
    write({directories.root("one") / "7/state": "kept"})
    assert await directories.claim("one", "7-1") is None
    directories.release(["7-1"])
    assert read(directories.root("one")) == {"7/state": "kept"}


async def test_cancelled_attempt_leaves_no_claim(tmp_path):
    await node(tmp_path, "a", lambda _run: False).claim("one", "7-1")
    assert await start(node(tmp_path, "b"), "7-2")


async def test_files_are_not_moved_through_a_linked_work_directory(tmp_path):
    (tmp_path / "outside").mkdir()
    (tmp_path / "a").symlink_to("outside")
    directories = node(tmp_path, "a")
    await start(directories, "7-1")
    directories.release(["7-1"])
    assert not read(tmp_path)


@pytest.mark.parametrize(
    "fault", ["link", "writable", "open parent", pytest.param("foreign", marks=pytest.mark.root)]
)
async def test_root_that_another_user_controls_is_neither_used_nor_cleaned(tmp_path, fault):
    root = (await start(node(tmp_path, "a"), "7-1")).parent
    match fault:
        case "link":
            root.symlink_to(root.rename(tmp_path / "outside"))
        case "writable":
            root.chmod(0o777)
        case "open parent":
            tmp_path.chmod(0o777)
        case "foreign":
            os.chown(root, 1, 1)
    assert await start(node(tmp_path, "a"), "8-1") is None
    node(tmp_path, "a", lambda _run: False).recover()
    assert read(root) == {"7/state": "7-1"}


async def test_job_finds_its_renewed_token(tmp_path, monkeypatch):
    directory = await start(node(tmp_path, "a"), "7-3")
    write({tmp_path / "a/7-3.tokens/RAFTOS_TOKEN": "renewed"})
    monkeypatch.setenv("RAFTOS_RESULT", f"{directory}/result")
    assert read(Path(renewed_token_file("RAFTOS_TOKEN")).parent) == {"RAFTOS_TOKEN": "renewed"}


@pytest.mark.root
@pytest.mark.parametrize(("before", "after"), [(None, b"1"), (b"1", b"2"), (b"1", None)])
async def test_root_is_used_only_under_the_nodes_own_key(tmp_path, before, after):
    with Image(tmp_path / "disk") as image:
        keys = [key and fscrypt.add_key(image.folder, key * fscrypt.KEY_BYTES) for key in (before, after)]
        first = node(image.folder, "a", key_id=keys[0])
        second = node(image.folder, "b", key_id=keys[1])
        assert fscrypt.key_id_of(await start(first, "7-1")) == keys[0]
        assert await start(second, "8-1") is None
        first.release(["7-1"])
        assert fscrypt.key_id_of(await start(second, "7-2")) == keys[1]


@pytest.mark.root
async def test_job_stays_on_a_filesystem_that_is_mounted_for_tasks(tmp_path):
    with Image(tmp_path / "disk") as image:
        assert await start(node(image.folder.parent, image.folder.name), "7-1") is None


def test_replaced_root_is_locked_again(tmp_path):
    locks = DirectoryLocks()
    assert locks.add(str(tmp_path))
    assert not locks.add(str(tmp_path))
    tmp_path.rmdir()
    tmp_path.mkdir()
    assert locks.add(str(tmp_path))
    with pytest.raises(Conflict), locked(tmp_path, "in use", fcntl.LOCK_EX):
        pass
    locks.release()
