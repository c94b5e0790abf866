"""A target reports its damage, and the next backup repairs it."""

import errno
import os

import pytest

from raftos.backup.results import DamagedBackup, TargetError
from raftos.backup.target import DirectoryTarget
from raftos.errors import NotFound
from tests.unit.backup.stored_backups import FILES, backdate, first, flip, forget, place_of

__all__ = ["first"]  # Imported fixtures.

pytestmark = pytest.mark.slow


def fail_reads(monkeypatch, pack, offset):
    read = DirectoryTarget.read

    def failing(own, name, start=0, length=None):
        with own._errors("read", name):
            if name.endswith(pack.name) and start <= offset < start + length:
                raise OSError(errno.EIO, "Input/output error")
        return read(own, name, start, length)

    monkeypatch.setattr(DirectoryTarget, "read", failing)


@pytest.mark.parametrize(
    ("harm", "finder"),
    [
        ("chunk", "prune"),
        ("chunk", "verify"),
        ("chunk", "get"),
        ("index", "prune"),
        ("sector", "prune"),
        ("unreadable", "get"),
        ("deleted", "get"),
        ("deleted", "prune"),
    ],
)
def test_damage_is_reported_and_repaired(client, target, first, tmp_path, monkeypatch, harm, finder):
    pack, offset = place_of(target, FILES["/d/1"])
    {
        "chunk": lambda: flip(pack, offset),
        "index": lambda: flip(pack, 0),
        "sector": lambda: fail_reads(monkeypatch, pack, offset),
        "unreadable": lambda: fail_reads(monkeypatch, pack, 0),
        "deleted": pack.unlink,
    }[harm]()
    if finder == "verify":
        assert not client.backup.verify(target).ok
    elif finder == "get":
        with pytest.raises(DamagedBackup):
            client.backup.get(target, "/d", tmp_path / "out")
    else:
        with pytest.raises(DamagedBackup):
            client.backup.prune(target, keep=7)
    client.backup.create(tmp_path / "healthy", new_target=True)
    assert client.backup.status().damaged
    second = client.backup.create(target)
    assert not client.backup.status().damaged
    verified = client.backup.verify(target)
    assert verified.problems == []
    assert verified.restorable == [first.id, second.id]
    assert not list(target.glob("damage*"))


def test_repair_keeps_the_intact_chunks_that_only_the_target_has(client, target, first, monkeypatch):
    forget(client, monkeypatch, "/d/2")
    fail_reads(monkeypatch, *place_of(target, FILES["/d/1"]))
    assert len(client.backup.verify(target).problems) == 2
    client.backup.create(target)
    assert client.backup.verify(target).problems == []


def test_unreadable_pack_stays_while_a_backup_needs_it(client, target, first, monkeypatch):
    forget(client, monkeypatch, "/d/2")
    with monkeypatch.context() as patch:
        fail_reads(patch, place_of(target, FILES["/d/2"])[0], 0)
        second = client.backup.create(target)
        assert client.backup.status().damaged
        assert client.backup.prune(target, keep=2).kept == [first.id, second.id]
    client.backup.create(target)
    assert not client.backup.status().damaged
    assert client.backup.verify(target).problems == []


def test_lost_state_stops_prunes_only_until_the_next_backup(client, target, first):
    before = set(target.glob("packs/*"))
    lost = client.backup.create(target)
    [pack] = set(target.glob("packs/*")) - before
    flip(pack, -1)
    for _ in range(2):
        with pytest.raises(DamagedBackup):
            client.backup.prune(target, keep=1)
    client.backup.create(target)
    assert client.backup.prune(target, keep=2).removed == []
    assert client.backup.prune(target, keep=1).removed == [first.id, lost.id]
    client.backup.create(target)
    assert client.backup.verify(target).ok
    assert not client.backup.status().damaged


def test_damaged_manifest_does_not_hide_a_newer_backup(client, target, tmp_path):
    *_, newest = backdate(client, target, ["2020-01-01", "2020-01-02"])
    flip(target / "backups" / newest, 50)
    with pytest.raises(DamagedBackup):
        client.backup.export_state(target, tmp_path / "state")
    made = client.backup.create(target)
    assert client.backup.export_state(target, tmp_path / "state") == made
    assert client.backup.status().damaged


def test_outage_is_not_damage(client, target, first, monkeypatch):
    def outage(*_):
        fail_reads(monkeypatch, target / "raftos-backup.json", 0)
        for pack in target.glob("packs/*"):
            fail_reads(monkeypatch, pack, pack.stat().st_size - 1)

    with pytest.raises(TargetError):
        client.backup.verify(target, progress=outage)
    assert not client.backup.status().damaged


def test_damage_is_not_reported_to_another_cluster(client):
    with pytest.raises(NotFound):
        client.backup.record_damage(cluster_ids=["other"])
    assert not client.backup.status().damaged


@pytest.mark.parametrize("pattern", ["raftos-backup.json", "backups/*"])
def test_oversized_object_is_not_read(client, target, first, pattern):
    os.truncate(next(target.glob(pattern)), 2**40)
    with pytest.raises(DamagedBackup, match="limit"):
        client.backup.list(target)


def test_second_target_must_be_declared(client, target, tmp_path):
    client.kv.put("key", "1")
    client.backup.create(target)
    client.backup.create(target, new_target=True)
    before = client.backup.status()
    (tmp_path / "mount-point").mkdir()
    for name in ("unmounted", "mount-point", "mount-point/backups"):
        with pytest.raises(NotFound, match="--new-target"):
            client.backup.create(tmp_path / name)
    assert not (tmp_path / "unmounted").exists()
    assert not list((tmp_path / "mount-point").iterdir())
    assert client.backup.status() == before
    assert client.backup.create(tmp_path / "unmounted", new_target=True).complete
    assert client.backup.create(tmp_path / "unmounted").complete


@pytest.mark.root
def test_root_leaves_a_target_readable_for_its_owner(client, target, first):
    for each in target.rglob("*"):
        os.chown(each, 1234, 1234)
    client.backup.create(target)
    assert {each.stat().st_uid for each in target.rglob("*")} == {1234}


@pytest.mark.slow
def test_warning_says_to_delete_a_truncated_manifest(client, target, caplog):
    made = client.backup.create(target)
    (target / "backups" / made.id).write_bytes(b"")
    client.backup.verify(target)
    assert "delete it" in caplog.text
    assert "backup create" not in caplog.text
