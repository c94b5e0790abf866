"""A cluster touches only its own backups in a target that has those of another."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from raftos import Client
from raftos.backup import sharing
from raftos.backup.repository import open_for_backup
from raftos.backup.sharing import Writer
from raftos.backup.target import DirectoryTarget
from raftos.client import contexts
from raftos.errors import Conflict, InvalidInput, NotFound
from tests.ports import free_port
from tests.unit.backup.stored_backups import FILES, OTHER, forget, give_away
from tests.unit.cli.conftest import raftos as raftos
from tests.waiting import wait_until


@pytest.fixture
def foreign(client, target):
    """The ids of another cluster's two backups in the target."""
    client.files.put_many(FILES.items())
    for _ in range(2):
        client.backup.create(target)
    return give_away(target)


def test_foreign_target_is_rejected_without_taking_its_lock(client, target, foreign):
    with DirectoryTarget(target).lock(), pytest.raises(Conflict, match="--shared-target"):
        client.backup.create(target, new_target=True)
    assert [each.id for each in client.backup.list(target)] == foreign


def test_only_the_first_backup_needs_the_declaration(client, target, foreign):
    client.backup.create(target, shared_target=True)
    assert client.backup.create(target).complete


def test_target_is_checked_again_under_the_lock(client, target):
    def other_cluster_is_quicker():
        client.backup.create(target)
        give_away(target)

    writer = Writer("late", None, may_share=False)
    opening = open_for_backup(DirectoryTarget(target), None, writer, other_cluster_is_quicker, lambda: None)
    with pytest.raises(Conflict, match="--shared-target"), opening:
        pass


def test_prune_of_a_foreign_target_needs_its_cluster_named(client, target, foreign, raftos):
    with pytest.raises(Conflict, match="--of-cluster"):
        client.backup.prune(target, keep=1)
    assert raftos("backup", "prune", str(target), "--keep=1").exit_code == 4
    with pytest.raises(NotFound):
        client.backup.prune(target, keep=1, of_cluster="")
    with pytest.raises(InvalidInput):
        client.backup.prune(target, keep=1, of_cluster=OTHER, across_clusters=True)
    assert client.backup.prune(target, keep=1, of_cluster=OTHER[:8]).removed == foreign[:1]


def test_prune_keeps_other_backups_and_their_chunks(client, target, foreign, monkeypatch):
    own = client.backup.create(target, shared_target=True)
    for path in FILES:
        forget(client, monkeypatch, path)
    newest = client.backup.create(target)
    assert client.backup.prune(target, keep=1).removed == [own.id]
    assert client.backup.verify(target).restorable == [*foreign, newest.id]
    assert client.backup.prune(target, keep=1, across_clusters=True).removed == foreign


def test_prune_needs_no_cluster_unless_the_target_has_several(client, target, foreign, raftos):
    endpoint = f"http://127.0.0.1:{free_port()}"
    contexts.put("gone", contexts.Context((endpoint,), "ab" * 32, "lost"))
    prune = ("backup", "prune", str(target), "--keep=1", "--dry-run", "--context=gone", "--timeout=0.1s")
    with Client(context="gone", timeout_s=0.1) as unreachable:
        assert unreachable.backup.prune(target, keep=1, dry_run=True).removed == foreign[:1]
        assert raftos(*prune).stdout.split() == foreign[:1]
        client.backup.create(target, shared_target=True)
        with pytest.raises(Conflict, match="--of-cluster"):
            unreachable.backup.prune(target, keep=1)
    assert raftos(*prune).exit_code == 4
    assert raftos(*prune, f"--of-cluster={OTHER}").stdout.split() == foreign[:1]


def test_rejected_login_does_not_count_as_no_cluster(client, target, foreign, raftos, monkeypatch):
    endpoint = client.status().nodes[0].endpoint
    monkeypatch.setenv("RAFTOS_TOKEN", "ab" * 32)
    prune = ("backup", "prune", str(target), "--keep=1", f"--endpoint={endpoint}")
    rejected = raftos(*prune)
    assert rejected.exit_code == 4
    assert "--of-cluster" in rejected.stderr
    with Client(endpoints=[endpoint]) as logged_out, pytest.raises(Conflict, match="--of-cluster"):
        logged_out.backup.prune(target, keep=1)
    assert [each.id for each in client.backup.list(target)] == foreign
    assert raftos(*prune, f"--of-cluster={OTHER}").stdout.split() == foreign[:1]


@pytest.mark.parametrize(("method", "options"), [("create", {}), ("prune", {"keep": 1})])
def test_writers_of_a_shared_target_take_turns(client, target, foreign, monkeypatch, caplog, method, options):
    monkeypatch.setattr(sharing, "FIRST_PAUSE_S", 0.01)
    client.backup.create(target, shared_target=True)
    write = getattr(client.backup, method)
    with ThreadPoolExecutor() as threads:
        with DirectoryTarget(target).lock():
            written = threads.submit(write, target, **options)
            wait_until("it waits", lambda: "waiting for another" in caplog.text)
        assert written.result()
    monkeypatch.setattr(sharing, "TURN_S", 0)
    with DirectoryTarget(target).lock(), pytest.raises(Conflict, match="is writing"):
        write(target, **options)


def test_backup_names_the_volumes_that_it_leaves_out(client, target, raftos):
    assert "volume" not in raftos("backup", "create", str(target)).stderr
    client.services.run("db", ["true"], volumes=["data", "logs"])
    assert "separately: data, logs." in raftos("backup", "create", str(target)).stderr
    assert client.backup.list(target)[-1].omitted_volumes == ["data", "logs"]
