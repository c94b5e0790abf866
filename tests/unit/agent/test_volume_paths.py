"""The link that keeps a volume's path, and the encryption of a move's files."""

import asyncio
import io
import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftos.agent.preparations import CannotPrepare
from raftos.agent.transfer.encrypted import FRAME_BYTES, DecryptingReader, frames
from raftos.agent.transfer.tree import COPY_BYTES, TransferError
from raftos.agent.volumes import VolumeStore
from raftos.backup.cipher import Cipher
from raftos.state.domains.tasks.instance import VolumeMount

CIPHER = Cipher(bytes(32))


def copy_on(home, directory, first_path="", replaces=""):
    store = VolumeStore(home / "volumes")
    mount = VolumeMount("db", directory, is_new=True, first_path=str(first_path), replaces=str(replaces))
    store.prepare(mount, None)
    (store.path(mount) / "copy").write_text(directory)
    return store, replace(mount, is_new=False)


async def delete(store, directory):
    store.delete([directory], ())
    async with asyncio.timeout(30):
        while directory not in store.deleted:  # noqa: ASYNC110
            await asyncio.sleep(0.005)


@pytest.mark.real_time
@pytest.mark.parametrize("is_deleted_first", [False, True])
async def test_path_survives_copies_and_their_deletion_on_one_host(tmp_path, is_deleted_first):
    store, mount = original = copy_on(tmp_path / "a", "db-0")
    path = store.link(mount, is_shared=False)
    for number, home in enumerate("bcaa", 1):
        old_store, old = store, mount
        store, mount = copy_on(tmp_path / home, f"db-{number}", path.parent, old_store.path(old).parent)
        assert not store.reserve_link(mount, is_shared=False)
        assert (path / "copy").read_text() == old.directory
        if is_deleted_first:
            await delete(old_store, old.directory)
        assert store.link(mount, is_shared=False) == path
        await delete(old_store, old.directory)
        assert (path / "copy").read_text() == mount.directory
    assert sorted(each.name for each in tmp_path.glob("*/volumes/*")) == ["db-0", "db-4"]
    with pytest.raises(CannotPrepare, match="missing"):  # As after the restore of an older backup.
        store.prepare(original[1], None)


@pytest.mark.real_time
async def test_only_a_named_and_unused_volume_is_deleted(tmp_path):
    for directory in ("unnamed", "used", "unused"):
        store, _ = copy_on(tmp_path, directory)
    store.delete(["used"], in_use=["used"])
    await delete(store, "unused")
    assert store.deleted == ("unused",)
    assert {each.read_text() for each in tmp_path.glob("volumes/*/data/copy")} == {"unnamed", "used"}


@pytest.mark.parametrize("directory", ["", "..", "db/data"])
def test_deletion_takes_only_the_name_of_a_volume(tmp_path, directory):
    store, mount = copy_on(tmp_path, "db")
    with pytest.raises(ValueError, match="not the name"):
        store.delete([directory], ())
    assert (store.path(mount) / "copy").exists()


def test_another_host_creates_the_path_at_each_start(tmp_path):
    first = tmp_path / "raftos-a-home/volumes/db-0"
    store, mount = copy_on(tmp_path / "b", "db-1", first)
    for _ in range(2):
        assert store.link(mount, is_shared=False) == first / "data"
        assert (first / "data/copy").read_text() == "db-1"
        first.unlink()


@pytest.mark.parametrize("directory", ["db-0", "db-1"])
def test_path_of_a_copy_that_may_be_in_use_is_not_taken(tmp_path, directory):
    """It belongs to a lost node on this host, or to the cluster that this one was restored from."""
    copy_on(tmp_path / "a", "db-0")
    first = tmp_path / "a/volumes/db-0"
    store, mount = copy_on(tmp_path / "b", directory, first)
    assert store.link(mount, is_shared=False) == store.path(mount)
    assert not first.is_symlink()


@pytest.mark.parametrize(
    ("home", "spoil", "is_shared"),
    [
        ("nologin", Path.exists, False),
        ("missing/raftos-a", Path.exists, False),
        ("raftos-a", lambda folder: folder.chmod(0o777), False),
        ("raftos-a", lambda folder: folder.chmod(0o700), True),
        ("raftos-a", lambda folder: (folder / "raftos-a").symlink_to(folder), False),
        pytest.param(
            "raftos-a", lambda folder: os.chown(folder, 4321, -1), False,
            marks=pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
        ),
    ],
)  # fmt: skip
def test_unsafe_path_gives_a_warning_and_creates_nothing(tmp_path, home, spoil, is_shared):
    (folder := tmp_path / "other").mkdir()
    spoil(folder)
    before = list(folder.iterdir())
    store, mount = copy_on(tmp_path / "b", "db-1", folder / home / "volumes/db-0")
    assert "cannot keep its path" in store.reserve_link(mount, is_shared=is_shared)
    assert (store.link(mount, is_shared=is_shared), list(folder.iterdir())) == (store.path(mount), before)


def opened(stored, path="/a"):
    return io.BufferedReader(DecryptingReader(io.BytesIO(stored), CIPHER, path))


@pytest.mark.parametrize("size", [0, 17, COPY_BYTES, 2 * COPY_BYTES + 1])
def test_encrypted_file_is_read_from_any_position(size):
    plain = os.urandom(size)
    file = opened(b"".join(frames([plain[:5], plain[5:]], CIPHER, "/a")))
    for start in (0, size // 2, size, size // 3):
        file.seek(start)
        assert file.read() == plain[start:]
    assert b"".join(frames([plain], Cipher(None), "/a")) == plain


def test_changed_encrypted_file_is_rejected():
    first, second, last = frames([bytes(2 * COPY_BYTES)], CIPHER, "/a")
    for file in (
        opened(first + second),
        opened(second + first + last),
        opened(first + bytes(FRAME_BYTES) + last),
        opened(first + second + last, "/b"),
    ):
        with pytest.raises(TransferError):
            file.read()
