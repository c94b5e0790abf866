"""A rejoin sets aside a data directory that is a filesystem of its own."""

import errno
import os
from pathlib import Path

import pytest

from raftos.errors import StartupError
from raftos.host import retained
from tests.unit.api.harness import members_config

SET_ASIDE = ("identity.json", "journal/1", "state/deep/state.sqlite3")
RETAINED = ("files/chunk", "agent/volumes/a/table")


@pytest.fixture
def data(tmp_path, monkeypatch):
    def rename(*_paths):
        raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))

    folder = tmp_path / "data"
    for name in (*SET_ASIDE, *RETAINED):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    monkeypatch.setattr(os, "rename", rename)
    return folder


def test_copy_is_synced_before_its_original_is_deleted(data, monkeypatch):
    target = data.with_name("data.was-old")
    synced = set()

    def fsync(descriptor):
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        if path.is_relative_to(target) and (data / path.relative_to(target)).exists():
            synced.add(str(path.relative_to(target)))

    monkeypatch.setattr(os, "fsync", fsync)
    retained.set_aside(data, "old")
    assert synced >= {*SET_ASIDE, "journal", "state", "state/deep"}
    assert all((target / name).read_text() == name for name in SET_ASIDE)
    assert {str(each.relative_to(data)) for each in data.rglob("*") if each.is_file()} == set(RETAINED)


@pytest.mark.parametrize("link", ["link", "state/link"])
@pytest.mark.parametrize("is_dangling", [False, True])
def test_link_is_moved_without_its_target(data, tmp_path, link, is_dangling):
    outside = tmp_path / "outside"
    if not is_dangling:
        (outside / "results").mkdir(parents=True)
    (data / link).symlink_to(outside)
    retained.set_aside(data, "old")
    assert (tmp_path / "data.was-old" / link).readlink() == outside
    assert not (data / link).is_symlink()
    assert is_dangling or (outside / "results").exists()


def test_encrypted_data_stays_if_its_new_directory_cannot_be_encrypted(data, monkeypatch):
    def encrypt(_folder, _key_id):
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))

    monkeypatch.setattr(retained.fscrypt, "key_id_of", lambda _: b"k" * 16)
    monkeypatch.setattr(retained.fscrypt, "encrypt", encrypt)
    with pytest.raises(OSError, match="not supported"):
        retained.set_aside(data, "old")
    assert all((data / name).read_text() == name for name in SET_ASIDE)
    assert not any(data.with_name("data.was-old").iterdir())


@pytest.mark.parametrize("content", ["{", "{}"])
def test_rejoin_does_not_drop_unreadable_storage_settings(tmp_path, content):
    (tmp_path / retained.SETTINGS_FILE).write_text(content)
    with pytest.raises(StartupError, match="cannot read"):
        retained.with_former_settings(members_config(tmp_path, ["n1"], "n1"), tmp_path)
