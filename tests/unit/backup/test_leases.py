"""Writers exclude each other without file locks, and a prune spares what is being read."""

from contextlib import ExitStack

import pytest

from raftos.backup import leases
from raftos.backup.repository import Repository
from raftos.backup.results import TargetError
from raftos.backup.target import DirectoryTarget
from raftos.errors import Conflict


@pytest.fixture(autouse=True)
def quick_renewals(monkeypatch):
    monkeypatch.setattr(leases, "RENEW_S", 0.05)


def test_lease_excludes_a_writer_where_file_locks_do_not(target, monkeypatch):
    monkeypatch.setattr("fcntl.flock", lambda *_: None)
    with DirectoryTarget(target).lock(), pytest.raises(Conflict), DirectoryTarget(target).lock():
        pass
    assert [each.name for each in target.iterdir()] == ["lock"]


def test_lease_of_a_killed_local_writer_is_not_waited_for(target, monkeypatch):
    with DirectoryTarget(target).lock():
        [lease] = target.glob("lock.*")
    lease.touch()
    monkeypatch.setattr(leases, "LEASE_S", 86_400)
    with DirectoryTarget(target).lock():
        assert not lease.exists()


def test_writer_whose_lease_has_expired_changes_nothing(target):
    directory = DirectoryTarget(target)
    with directory.lock():
        directory.write("packs/a", b"")
        next(target.glob("lock.*")).unlink()
        with pytest.raises(TargetError):
            directory.write("packs/b", b"")
        with pytest.raises(TargetError):
            directory.delete("packs/a")
    assert directory.sizes("packs") == {"a": 0}


def test_backup_whose_pack_was_deleted_is_not_added(client, target):
    def prune_without_a_lease(phase):
        if phase.name == "storing the state":
            for pack in target.glob("packs/*"):
                pack.unlink()

    client.files.put("/file", b"content")
    with pytest.raises(Conflict):
        client.backup.create(target, on_phase=prune_without_a_lease)
    assert client.backup.list(target) == []


@pytest.mark.parametrize("is_late", [False, True])
def test_prune_spares_a_backup_that_is_being_read(client, target, monkeypatch, is_late):
    read, unread, newest = (client.backup.create(target).id for _ in range(3))
    delete = DirectoryTarget.delete

    def start_reading():
        reader.enter_context(Repository(DirectoryTarget(target), None).pinned(read))

    def delete_after_the_reader_starts(own, name):
        if name.endswith(read):
            start_reading()
        delete(own, name)

    with ExitStack() as reader, monkeypatch.context() as patch:
        if is_late:
            patch.setattr(DirectoryTarget, "delete", delete_after_the_reader_starts)
        else:
            start_reading()
        assert client.backup.prune(target, keep=1).removed == [unread]
        assert client.backup.verify(target).restorable == [read, newest]
    assert client.backup.prune(target, keep=1).removed == [read]


@pytest.mark.slow
def test_restore_of_contents_holds_every_backup(client, target):
    pruned = []
    for _ in range(2):
        client.backup.create(target)
    client.backup.restore_contents(
        target, progress=lambda *_: pruned.append(client.backup.prune(target, keep=1))
    )
    assert {len(each.kept) for each in pruned} == {2}


@pytest.mark.slow
def test_leases_of_dead_hosts_expire(client, target, monkeypatch):
    old, _ = (client.backup.create(target).id for _ in range(2))
    monkeypatch.setattr(leases, "LEASE_S", 0.2)
    for name in ("lock.other.dead", "readers.all.dead"):
        (target / name).touch()
    assert client.backup.prune(target, keep=1).removed == [old]
    assert not list(target.glob("*.dead"))


def test_lease_that_cannot_be_released_gives_a_warning(target, monkeypatch, caplog):
    def deny(*_, **__):
        raise PermissionError(13, "Permission denied")

    with monkeypatch.context() as patch, DirectoryTarget(target).lock():
        patch.setattr("os.unlink", deny)
    assert "may delete" in caplog.text
