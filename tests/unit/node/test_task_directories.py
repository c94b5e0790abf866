"""Where a node keeps homes and volumes, also after it gets a new id."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from raftos import config
from raftos.config import Start, save, task_directories
from raftos.node.bootstrap.folder import Folder


@pytest.fixture
def folder(tmp_path, monkeypatch):
    for name in ("TEMPORARY_DIR", "LASTING_DIR", "SYSTEMD_DIR"):
        monkeypatch.setattr(config, name, tmp_path / name)
        (tmp_path / name).mkdir()
    place = {"advertise": "a:4001", "listen": ":4001", "seeds": ("a:4001",)}
    return Folder(Start(folder=str(tmp_path), name="a", secret_file=str(tmp_path / "secret"), **place))


def join(folder):
    return folder.save_membership("main", "cluster", (), joined=True)


def test_homes_leave_var_tmp_unless_they_exist_there(folder):
    node = join(folder)
    homes = task_directories(node).homes
    assert homes.parent == config.LASTING_DIR
    assert task_directories(replace(node, task_dir="/chosen")).homes == Path("/chosen", homes.name)
    (released := config.TEMPORARY_DIR / f"raftos-{node.member_id}-home").mkdir()
    assert task_directories(node).homes == released
    homes.mkdir()
    assert task_directories(node).homes == homes, "any user can create the other directory"


def test_container_keeps_homes_in_its_volume(folder, monkeypatch):
    node, mount_point = join(folder), Path("/proc")
    monkeypatch.setattr(config, "TEMPORARY_DIR", mount_point)
    assert task_directories(node).homes.parent == config.LASTING_DIR
    config.SYSTEMD_DIR.rmdir()
    assert task_directories(node).homes.parent == mount_point


@pytest.mark.parametrize(
    ("cause", "reset"), [("rejoin", Folder.set_aside), ("data/removed.json", Folder.forget)]
)
def test_member_with_seeds_changes_only_its_id(folder, tmp_path, cause, reset):
    save(folder.config_file, old := replace(join(folder), labels={"zone": "a"}, dns_listen="127.0.0.1:53"))
    directories = task_directories(old)
    (volume := folder.data / "agent/volumes/db").mkdir(parents=True)
    for _ in range(2):
        (record := folder.data / "agent/record").touch()
        (tmp_path / cause).touch()
        reset(folder)
        new = join(folder)
        assert new != old
        assert replace(new, member_id=old.member_id) == old
        assert task_directories(new) == directories
        assert volume.exists()
        assert not record.exists()
