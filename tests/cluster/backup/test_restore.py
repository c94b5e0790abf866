"""What a restored or recovered cluster continues with, and backups from damaged or lone members."""

import os
import time

import pytest

from raftos.backup.results import DamagedBackup
from raftos.client import Client
from raftos.errors import Compacted, Conflict, InvalidInput
from tests.cluster.backup.places import other_home
from tests.cluster.harness.growing import Growing
from tests.cluster.services.instances import QUICK, WEB, settle
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]
one_member = pytest.mark.parametrize("idle", [1], indirect=True)


def ok(done):
    assert done.returncode == 0, done.stderr
    return done


def issue_ids(client, run):
    """A revision and a task id. Every kind of id that is derived from a revision must still work."""
    task = ok(run("task", "submit", "--", "echo", "hello")).stdout.strip()
    ok(run("task", "wait", task))
    assert "hello" in ok(run("task", "logs", task)).stdout
    client.files.put("/new", content := os.urandom(100_000))
    assert client.files.cat("/new") == content
    return client.kv.put("key", "value").revision, int(task)


@one_member
def test_ids_rise_over_two_restores_of_one_backup(cluster, tmp_path, monkeypatch):
    target = tmp_path / "target"
    with cluster.client() as client:
        saved = client.kv.put("saved", "x").revision
        client.backup.create(target)
        before = issue_ids(client, Growing(cluster).run)
    for name in ("first", "second"):
        with other_home(cluster, tmp_path / name, monkeypatch) as run:
            assert "revoked" in ok(run("backup", "restore", target, "--detach")).stderr
            ok(run("quota", "set", "tasks.scheduling", "1"))
            with Client() as client:
                with pytest.raises(Compacted), client.events(since=before[0]) as events:
                    next(events)
                with client.events(["kv"], since=0) as events:
                    assert next(events).revision == saved
                after = issue_ids(client, run)
                assert min(after) > max(before)
                before = after
                if name == "second":
                    settle(client, client.services.run("web", WEB, **QUICK))
                    assert client.services.call("web")
                    client.chat.create("room")
                    ok(run("chat", "send", "room", "a needle"))
                    assert "needle" in ok(run("chat", "search", "needle")).stdout
                    client.backup.create(target)
                assert not client.status().alarms
    with other_home(cluster, tmp_path / "third", monkeypatch) as run:
        for options in (("--state-file", tmp_path / "state"), ("--detach",)):
            refused = run("backup", "restore", target, *options)
            assert refused.returncode == InvalidInput.exit_code
            assert "2 clusters" in refused.stderr
        assert not (tmp_path / "state").exists()
        assert run("backup", "get", target, "/new", tmp_path / "got").returncode == InvalidInput.exit_code
        assert run("backup", "get", target, "/new", "-").returncode == InvalidInput.exit_code


def test_ids_rise_after_recovery(cluster):
    growing, survivor = Growing(cluster), cluster.followers()[0]
    cluster.settle()
    cluster.kill(survivor)
    with cluster.client() as client:
        before = max(client.kv.put("lost", "x").revision for _ in range(200))
    cluster.kill(*cluster.members)
    growing.ok("dev", "recover", survivor.name, "--yes", "dev")
    with cluster.client(growing.member(survivor.name)) as client:
        with pytest.raises(Compacted), client.events(since=before) as events:
            next(events)
        assert client.kv.put("key", "x").revision > before


@one_member
def test_restore_repeats_no_schedule_expires_tokens_and_can_pause(cluster, tmp_path, monkeypatch):
    growing, target = Growing(cluster), tmp_path / "target"
    cluster.settle()
    command = ("sh", "-c", "echo $RAFTOS_TRIGGER_TIME")
    growing.ok("trigger", "add", "tick", "--cron", "* * * * * *", "--catch-up", "all", "--", *command)
    growing.ok("token", "create", "--role", "admin", "--ttl", "20s")
    with cluster.client() as client:
        client.backup.create(target)
    cluster.stop()
    time.sleep(20)
    restored_ms = time.time() * 1000
    with other_home(cluster, tmp_path / "new", monkeypatch) as run:
        restored = ok(run("backup", "restore", target, "--detach", "--nodes", "1"))
        assert "raftos quota set tasks.scheduling 1" in restored.stderr
        with Client() as client:
            assert not [each for each in client.access.tokens() if each.expires_ms]
            runs = client.triggers.show("tick").runs
            time.sleep(2)
            for before, after in zip(runs, client.triggers.show("tick").runs, strict=True):
                # A run that was in progress at the backup returns to the queue.
                assert after == before or (after.task, after.state) == (before.task, "pending")
            ok(run("quota", "set", "tasks.scheduling", "1"))
            known = {each.task for each in runs}
            wait_until(
                "the trigger fires", lambda: {each.task for each in client.triggers.show("tick").runs} - known
            )
            new = [each for each in client.triggers.show("tick").runs if each.task not in known]
            assert min(each.time_ms for each in new) > restored_ms


def test_stale_backup_needs_no_quorum(cluster, tmp_path):
    survivor = cluster.members[0]
    with cluster.client() as client:
        client.files.put("/d/file", content := os.urandom(3_000_000))
        client.secrets.set("name", b"value")
        wait_until("all members have the file", lambda: cluster.cli("fs", "fsck").exit_code == 0)
    cluster.kill(*cluster.members[1:])
    wait_until("the quorum is lost", lambda: not cluster.is_ready(survivor))
    with cluster.client(survivor, timeout_s=3) as client:
        assert client.backup.create(tmp_path / "target", stale=True, passphrase="p").complete
        cluster.kill(survivor)
        assert client.backup.get(tmp_path / "target", "/d", tmp_path / "got", passphrase="p").files == 1
    assert (tmp_path / "got" / "file").read_bytes() == content


@one_member
def test_prune_reads_the_newer_backup_before_deleting_the_older(cluster, tmp_path):
    target = tmp_path / "target"
    with cluster.client() as client:
        good = client.backup.create(target)
        client.files.put("/big", os.urandom(3_000_000))
        client.backup.create(target)
        pack = max((target / "packs").iterdir(), key=lambda file: file.stat().st_size)
        pack.write_bytes(pack.read_bytes()[:-8] + bytes(8))
        with pytest.raises(DamagedBackup):
            client.backup.prune(target, keep=1)
        assert client.backup.verify(target).restorable == [good.id]


@one_member
def test_restored_cluster_continues_only_the_target_of_its_origin(cluster, tmp_path, monkeypatch):
    target = tmp_path / "target"
    with cluster.client() as client:
        originals = [client.backup.create(target) for _ in range(2)]
    with other_home(cluster, tmp_path / "copy", monkeypatch) as run:
        ok(run("backup", "restore", target, "--nodes=1", "--detach"))
        assert run("backup", "prune", target, "--keep=1").returncode == 4
        ok(run("backup", "create", tmp_path / "own", "--new-target"))
        with cluster.client() as client, pytest.raises(Conflict, match="--shared-target"):
            client.backup.create(tmp_path / "own")
        with Client() as client:
            assert client.backup.status().restored_from == originals[0].cluster_id
            first, second = (client.backup.create(target) for _ in range(2))
            assert client.backup.prune(target, keep=1).removed == [first.id]
            assert client.backup.list(target) == [*originals, second]


@one_member
def test_restored_cluster_gives_a_later_namesake_no_files_of_its_origin(cluster, tmp_path, monkeypatch):
    target = tmp_path / "target"
    with cluster.client() as client:
        client.access.put_user("ann", "user")
        client.files.put("/home/ann/a", b"private")
        restored = client.backup.create(target)
    with other_home(cluster, tmp_path / "copy", monkeypatch) as run:
        ok(run("backup", "restore", target, "--nodes=1", "--detach"))
        with cluster.client() as client:
            client.access.put_user("bob", "user")
            client.files.put("/home/bob/a", b"private")
            client.backup.create(target)
        with Client() as client:
            client.access.put_user("bob", "user")
            assert list(client.backup.restore_files(target, "/home").skipped) == ["/home/bob"]
            client.files.rm("/home/ann/a")
            result = client.backup.restore_files(target, "/home", restored.id)
            assert result.created == ["/home/ann/a"]
