"""An object that is missing for a moment, as on a mount that reconnects, does not count as deleted."""

import pytest
from msgspec.structs import replace

from raftos.backup.prune import prune
from raftos.backup.repository import Repository, open_for_backup
from raftos.backup.results import MAX_PATHS, DamagedBackup, TargetError
from raftos.backup.retention import Retention
from raftos.backup.sharing import Writer
from raftos.backup.target import BACKUPS, CONFIG, DirectoryTarget
from tests.unit.backup.stored_backups import FILES, flip, forget, place_of
from tests.unit.backup.stored_backups import first as first

__all__ = ["first"]  # Imported fixtures.

pytestmark = pytest.mark.slow


def hide_once(monkeypatch, path, method, when, owner=DirectoryTarget):
    """Move `path` away during the first call of a method whose arguments satisfy `when`."""
    original = getattr(owner, method)

    def call(own, *arguments, **options):
        if not when(*arguments):
            return original(own, *arguments, **options)
        monkeypatch.setattr(owner, method, original)
        moved = path.rename(path.with_name("moved"))
        try:
            return original(own, *arguments, **options)
        finally:
            moved.rename(path)

    monkeypatch.setattr(owner, method, call)


def objects_in(target):
    return set(target.glob("*/*"))


@pytest.mark.parametrize("method", ["sizes", "read"])
def test_prune_that_missed_a_manifest_deletes_nothing(client, target, first, monkeypatch, method):
    client.files.put("/new", b"only in the newest backup")
    name = f"{BACKUPS}/{client.backup.create(target).id}"
    before = objects_in(target)

    def is_read_under_the_lock(given, *_):
        return given in {BACKUPS, name} and any(target.glob("lock.*"))

    hide_once(monkeypatch, target / name, method, is_read_under_the_lock)
    with pytest.raises(TargetError, match=name):
        client.backup.prune(target, keep=1)
    assert objects_in(target) == before
    assert client.backup.prune(target, keep=1).removed == [first.id]
    assert client.backup.verify(target).ok


def test_backup_that_is_deleted_during_a_prune_displaces_no_other(client, target, first):
    def delete_newest(*_progress):
        newest.unlink(missing_ok=True)

    newest = target / BACKUPS / client.backup.create(target).id
    repository = Repository(DirectoryTarget(target), None)
    with pytest.raises(TargetError, match=newest.name):
        prune(
            repository, Retention(last=1), delete_newest, cluster_ids=repository.cluster_ids(), dry_run=False
        )
    assert client.backup.verify(target).restorable == [first.id]


@pytest.mark.parametrize("part", ["index", "chunks"])
def test_prune_keeps_a_pack_that_it_missed(client, target, first, monkeypatch, part):
    def is_chosen(name, start, _length):
        return name.endswith(pack.name) and (part == "index" or start > 0)

    pack, _ = place_of(target, FILES["/d/1"])
    hide_once(monkeypatch, target, "read", is_chosen)
    with pytest.raises(DamagedBackup):
        client.backup.prune(target, keep=1)
    assert client.backup.verify(target).restorable == [first.id]


def test_prune_keeps_the_contents_of_a_state_that_it_missed_twice(client, target, first, monkeypatch):
    [state] = set(target.glob("packs/*")) - {place_of(target, FILES["/d/1"])[0]}
    for path in FILES:
        forget(client, monkeypatch, path)
    client.backup.create(target)
    before = objects_in(target)
    for _ in range(2):
        hide_once(monkeypatch, target, "read", lambda name, *_: name.endswith(state.name))
        with pytest.raises(DamagedBackup):
            client.backup.prune(target, keep=2)
    assert objects_in(target) == before


def test_repair_that_missed_the_manifests_keeps_the_damaged_pack(client, target, first, monkeypatch, caplog):
    def is_repairing(folder):
        return folder == BACKUPS and len(list(target.glob("backups/*"))) == 2

    flip(*place_of(target, FILES["/d/1"]))
    assert not client.backup.verify(target).ok
    hide_once(monkeypatch, target, "sizes", is_repairing)
    second = client.backup.create(target)
    assert client.backup.verify(target).restorable == [first.id, second.id]
    assert "has not finished" in caplog.text
    client.backup.create(target)
    assert client.backup.verify(target).ok


def test_repair_keeps_an_unreadable_pack_that_a_very_incomplete_backup_may_need(
    client, target, first, monkeypatch, caplog
):
    def read(own, name, *arguments):
        if name.endswith(pack.name):
            raise TargetError("Input/output error")
        return original(own, name, *arguments)

    repository = Repository(DirectoryTarget(target), None)
    [manifest] = repository.manifests()
    missing = [f"/lost/{number} (version 1)" for number in range(MAX_PATHS)]
    repository.write_manifest(replace(manifest, backup=replace(first, complete=False, missing=missing)))
    pack, _ = place_of(target, FILES["/d/1"])
    forget(client, monkeypatch, "/d/1")
    original = DirectoryTarget.read
    with monkeypatch.context() as failing:
        failing.setattr(DirectoryTarget, "read", read)
        client.backup.create(target)
    assert pack.exists()
    assert manifest.name in caplog.text
    client.backup.create(target)
    assert client.backup.verify(target).ok
    assert not repository.damage.recorded()


def test_backup_does_not_replace_a_key_that_it_missed(target, monkeypatch):
    def stored_key():
        with open_for_backup(
            DirectoryTarget(target),
            "passphrase",
            Writer("c1", None, may_share=False),
            lambda: None,
            lambda: None,
        ):
            return (target / CONFIG).read_bytes()

    before = stored_key()
    hide_once(monkeypatch, target, "entries", lambda: any(target.glob("lock.*")))
    assert stored_key() == before


def test_backup_that_missed_the_manifests_is_still_the_newest(client, target, first, monkeypatch):
    client.backup.create(target)
    hide_once(monkeypatch, target, "manifests", lambda *_: True, owner=Repository)
    newest = client.backup.create(target)
    assert client.backup.prune(target, keep=1).kept == [newest.id]
