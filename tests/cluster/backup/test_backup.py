"""Backup and restore with real daemons."""

import itertools
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import boto3
import psutil
import pytest

from raftos.backup import leases, s3_target
from raftos.backup.results import TargetError
from raftos.backup.target import DirectoryTarget
from raftos.client import Client
from raftos.client.backup import chunk_reader
from raftos.dev.cluster import DevCluster
from raftos.errors import Conflict, Denied, InvalidInput, NotFound, RaftosError
from tests.cluster.backup.places import other_home, use_s3
from tests.cluster.harness import disks
from tests.cluster.harness.contents import wait_balanced
from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.hosts import Hosts
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(240)
MIB = 2**20
BIG = random.Random(1).randbytes(9 * MIB)


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("source"), 1) as cluster:
        cluster.start()
        with cluster.client() as client:
            client.kv.put("key", "marker-value")
            client.files.put("/d/small", b"marker-old")
            client.files.put("/d/small", b"marker-new")
            client.files.put("/d/empty", b"")
            client.files.put("/d/big", BIG)
            client.files.put("/gone/deep/file", b"deleted")
            client.files.rm("/gone", recursive=True)
        yield cluster


@pytest.fixture
def client(source):
    with source.client() as opened:
        yield opened


@pytest.fixture
def target(tmp_path):
    return tmp_path / "target"


def objects(target):
    return {file: file.read_bytes() for file in target.rglob("*") if file.is_file()}


def largest_pack(target):
    return max((target / "packs").iterdir(), key=lambda file: file.stat().st_size)


@pytest.mark.nightly
def test_encrypted_backup_restores_every_version(source, client, target, tmp_path, monkeypatch):
    assert client.backup.create(target, passphrase="pass phrase", new_target=True).complete
    before = objects(target)
    assert not any(b"marker" in content or BIG[:32] in content for content in before.values())
    for wrong in ("other", None):
        with pytest.raises(Denied):
            client.backup.create(target, passphrase=wrong)
    assert objects(target) == before
    (tmp_path / "key").write_bytes(b"\xef\xbb\xbfpass phrase\r\n\r\n")
    restore = ("backup", "restore", target, "--nodes", "1", "--detach", "--passphrase-file", tmp_path / "key")
    with other_home(source, tmp_path / "home", monkeypatch) as run:
        done = run(*restore)
        assert done.returncode == 0, done.stderr
        with Client() as restored:
            assert restored.kv.get("key").value == b"marker-value"
            assert restored.files.cat("/d/big") == BIG
            assert restored.files.cat("/d/small", version=1) == b"marker-old"
            assert restored.files.log("/d/small") == client.files.log("/d/small")
            restored.files.restore("/gone")
            assert restored.files.cat("/gone/deep/file") == b"deleted"
        assert run(*restore).returncode == 4


@pytest.mark.nightly
def test_restored_members_do_not_inherit_secrets(source, client, target, tmp_path, monkeypatch):
    secrets = {"RAFTOS_BACKUP_PASSPHRASE": "p", "AWS_SECRET_ACCESS_KEY": "s"}
    client.backup.create(target, passphrase="p", new_target=True)
    restore = ["backup", "restore", target, "--nodes", "1", "--detach", "--data-dir", tmp_path / "data"]
    with other_home(source, tmp_path / "home", monkeypatch):
        command = [Path(sys.executable).with_name("raftos"), *restore]
        subprocess.run(command, env=os.environ | secrets, check=True, timeout=120)
        [member] = DevCluster.open(tmp_path / "data").members
        assert not secrets.keys() & psutil.Process(member.pid).environ().keys()


def test_prune_keeps_the_packs_of_a_target_without_manifests(client, target):
    client.backup.create(target, new_target=True)
    shutil.rmtree(target / "backups")
    before = objects(target)
    with pytest.raises(NotFound):
        client.backup.prune(target, keep=1)
    assert objects(target) == before


def test_backup_is_incremental_and_prune_keeps_shared_packs(client, target):
    first, second = client.backup.create(target, new_target=True), client.backup.create(target)
    assert second.added_bytes < len(BIG) / 20 < first.added_bytes
    assert client.backup.prune(target, keep=1, dry_run=True).removed == [first.id]
    assert client.backup.list(target) == [first, second]
    client.backup.prune(target, keep=1)
    verified = client.backup.verify(target)
    assert verified.ok is True
    assert verified.restorable == [second.id]


@pytest.mark.parametrize(
    "damage",
    [
        lambda data: data[:-MIB],
        lambda data: b"",
        lambda data: bytes(8) + data[8:],
        lambda data: data[:MIB] + bytes(8) + data[MIB + 8 :],
    ],
    ids=["truncated", "empty", "index", "chunk"],
)
def test_verify_names_a_damaged_pack_and_the_next_backup_replaces_it(source, client, target, damage):
    client.backup.create(target, new_target=True)
    pack = largest_pack(target)
    pack.write_bytes(damage(pack.read_bytes()))
    done = source.cli("backup", "verify", str(target))
    assert done.exit_code == 1
    assert pack.name in done.stdout
    assert "/d/big (version 1)" in done.stdout
    pack.unlink()
    assert any("/gone/deep/file" in problem for problem in client.backup.verify(target).problems)
    client.backup.create(target)
    assert len(client.backup.verify(target).restorable) == 2


def test_unusable_targets_and_roles_change_nothing(source, client, target, tmp_path, monkeypatch):
    (tmp_path / "notes").write_text("mine")
    for name, *_ in s3_target.CREDENTIAL_SOURCES:
        monkeypatch.delenv(name, raising=False)
    for unusable in (tmp_path, "ftp://127.0.0.1/x", "", "s3://", "s3://no-credentials"):
        with pytest.raises(InvalidInput):
            client.backup.create(unusable, new_target=True)
    with pytest.raises(NotFound):
        client.backup.verify(target)
    token = source.cli("token", "create", "--role", "operator").stdout.strip()
    with Client([source.members[0].endpoint], token=token) as operator, pytest.raises(Denied):
        operator.backup.create(target)
    assert list(objects(tmp_path)) == [tmp_path / "notes"]
    client.backup.create(target, new_target=True)
    with pytest.raises(InvalidInput):
        client.backup.create(target, passphrase="too late")
    with DirectoryTarget(target).lock(), pytest.raises(Conflict):
        client.backup.prune(target, keep=1)


@pytest.mark.nightly
@pytest.mark.root
def test_full_target_is_left_unchanged(cluster, target):
    with cluster.client() as client, disks.mounted(target, "size=24m"):
        client.backup.create(target)
        before = objects(target)
        client.files.put("/big", os.urandom(40 * MIB))
        with pytest.raises(TargetError, match="No space"):
            client.backup.create(target)
        assert objects(target) == before


@pytest.mark.nightly
@pytest.mark.root
def test_full_temporary_directory_is_named(cluster, target, tmp_path, monkeypatch):
    with cluster.client() as client:
        client.kv.put("key", os.urandom(500_000))
        client.backup.create(target)
    with disks.mounted(tmp_path / "small", "size=64k"), monkeypatch.context() as patch:
        patch.setattr(tempfile, "tempdir", str(tmp_path / "small"))
        for command in ("create", "verify"):
            result = cluster.cli("backup", command, str(target))
            assert result.exit_code == 1
            assert f"in TMPDIR: {tmp_path / 'small'}" in result.output


@pytest.mark.nightly
def test_incomplete_backup_is_marked_and_not_counted(cluster, target, tmp_path):
    with cluster.client() as client:
        complete = client.backup.create(target)
        client.files.put("/lost", BIG)
        client.backup.create(tmp_path / "other", new_target=True)
        cluster.stop()
        for folder in cluster.dev.directory.glob("*/data/files"):
            shutil.rmtree(folder)
        cluster.start()
        done = cluster.cli("backup", "create", str(target), "-o", "json")
        assert done.exit_code == 1
        assert json.loads(done.stdout)["missing"] == ["/lost (version 1)"]
        assert client.backup.prune(target, keep=1).removed == []
        assert client.backup.export_state(target, tmp_path / "state") == complete
        with pytest.raises(RaftosError, match=f"lacks {client.files.status('/lost').chunks} of"):
            client.backup.restore_contents(target)
        assert client.backup.restore_contents(tmp_path / "other").sent_bytes == len(BIG)
        assert client.files.cat("/lost") == BIG


@pytest.mark.nightly
def test_backup_through_one_endpoint_gets_chunks_of_other_members(cluster, target, monkeypatch):
    async def unreachable(*_):
        pass

    monkeypatch.setattr(chunk_reader.ChunkReader, "_probe", unreachable)
    wait_balanced(cluster)
    with cluster.client(cluster.members[0]) as near, cluster.client(cluster.members[1]) as far:
        far.files.mkdir("/one")
        far.files.set("/one", copies=1)
        far.files.put_many([("/one/big", BIG), ("/one/a", b"a"), ("/one/b", b"b")])
        assert near.backup.create(target).complete
        assert far.backup.create(target.with_name("second"), new_target=True).complete


@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_restore_files_skips_a_file_whose_only_member_is_unresponsive(cluster, target, fault):
    wait_balanced(cluster)  # First, because a long `down_after_ms` also slows rebalancing.
    cluster.stop(*cluster.members)
    for member in cluster.members:  # Once it is marked down, another member takes the repaired contents.
        cluster.configure(member, down_after_ms=120_000)
    cluster.start()
    with cluster.client() as client:
        client.files.mkdir("/d/one")
        client.files.set("/d/one", copies=1)
        client.files.put_many([("/d/one/single", b"single"), ("/d/deleted", b"deleted")])
        assert client.backup.create(target).complete
        client.files.rm("/d/deleted")
        [name] = client.files.stat("/d/one/single").replicas
    [down] = [each for each in cluster.members if each.name == name]
    others = [each for each in cluster.members if each is not down]
    getattr(cluster, fault)(down)
    with cluster.client(*others, timeout_s=5) as client:
        result = client.backup.restore_files(target, "/d")
        assert result.created == ["/d/deleted"]
        assert not result.same
        assert "unresponsive" in result.skipped["/d/one/single"]
        cluster.kill(down)
        cluster.start(down)
        assert client.files.cat("/d/one/single") == b"single"


@pytest.mark.nightly
def test_tasks_wait_for_contents_and_metadata_survives(cluster, target, tmp_path, monkeypatch):
    with cluster.client() as client:
        use_s3(client, monkeypatch, tmp_path)
        s3 = boto3.Session().client("s3")
        s3.create_bucket(Bucket="docs")
        (tmp_path / "big").write_bytes(BIG)
        extra = {"ContentType": "image/png", "Metadata": {"by": "camera"}}
        s3.upload_file(str(tmp_path / "big"), "docs", "big", ExtraArgs=extra)
        before = s3.head_object(Bucket="docs", Key="big")
        cluster.pause(cluster.leader())
    with cluster.client(timeout_s=30) as client:
        assert client.backup.create(target).complete
    with other_home(cluster, tmp_path / "new", monkeypatch) as run:
        assert run("backup", "restore", target, "--state-file", tmp_path / "state").returncode == 0
        assert run("snapshot", "restore", tmp_path / "state", "--detach", "--nodes", "4").returncode == 0
        task = run("task", "submit", "--", "true").stdout.strip()
        wait_until("the task says why it waits", lambda: "restore" in run("task", "show", task).stdout)
        done = run("backup", "restore", target, "--contents-only")
        assert done.returncode == 0, done.stderr
        assert "quota set tasks.scheduling 1" in done.stderr
        assert run("quota", "set", "tasks.scheduling", "1").returncode == 0
        assert run("task", "wait", task).returncode == 0
        with Client() as restored:
            use_s3(restored, monkeypatch, tmp_path)
        after = boto3.Session().client("s3").get_object(Bucket="docs", Key="big")
        assert after["Body"].read() == BIG
        assert all(before[key] == after[key] for key in ("ETag", "ContentType", "Metadata", "LastModified"))


def kill_when(condition, *arguments):
    command = [sys.executable, "-c", "from raftos_cli.main import main; main()", *map(str, arguments)]
    with subprocess.Popen(command) as process:
        try:
            wait_until("the command has got far enough", condition, 90)
        finally:
            process.kill()
    assert process.returncode < 0


@pytest.mark.nightly
def test_killed_backup_and_restore_resume(cluster, target, tmp_path, monkeypatch):
    content = os.urandom(200 * MIB)
    with cluster.client() as client, cluster.environment():
        first = client.backup.create(target)
        client.files.put("/big", content)
        kill_when(lambda: len(list((target / "packs").iterdir())) > 3, "backup", "create", target)
        verified = client.backup.verify(target)
        assert verified.ok is True
        assert verified.restorable == [first.id]
        assert client.backup.create(target).added_bytes < len(content) - 16 * MIB
    home, restore = tmp_path / "new", ("backup", "restore", target, "--detach")
    with other_home(cluster, home, monkeypatch) as run:
        kill_when(lambda: any(home.glob("dev/data/n1/data/snapshots")), *restore)
        kill_when(lambda: any(home.glob("dev/data/n1/data/files/chunks/*/*")), *restore)
        done = run(*restore)
        assert done.returncode == 0, done.stderr
        with Client() as restored:
            assert restored.files.cat("/big") == content


@pytest.mark.nightly
def test_target_in_the_cluster_itself_is_rejected(client, cluster, tmp_path, monkeypatch):
    with cluster.client() as store:
        use_s3(store, monkeypatch, tmp_path)
        store.files.mkdir("/own")
        with pytest.raises(InvalidInput, match="in the cluster that it would back up"):
            store.backup.create("s3://own/main", new_target=True)
        assert list(store.files.ls("/own")) == []
        client.files.mkdir("/own")  # The same name in another cluster is no obstacle.
        assert client.backup.create("s3://own/main", new_target=True).complete
        client.files.rm("/own")


@pytest.mark.nightly
def test_s3_target_with_live_and_stale_locks(client, cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(leases, "LEASE_S", 8.0)
    monkeypatch.setattr(leases, "RENEW_S", 0.3)
    url = "s3://backups/main"
    with cluster.client() as store:
        use_s3(store, monkeypatch, tmp_path)
        with pytest.raises(TargetError, match="NoSuchBucket"):
            client.backup.create(url, new_target=True)
        store.files.mkdir("/backups")
        first = client.backup.create(url, passphrase="p", new_target=True)
        with s3_target.S3Target(url).lock(), pytest.raises(Conflict):
            client.backup.create(url, passphrase="p", new_target=True)
        store.files.put("/backups/main/lock/killed", b"x")
        second = client.backup.create(url, passphrase="p", new_target=True)
    assert client.backup.prune(url, keep=1, passphrase="p").removed == [first.id]
    assert client.backup.verify(url, passphrase="p").restorable == [second.id]


@pytest.mark.nightly
def test_encrypted_s3_target_is_repaired_and_spares_readers(source, client, cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(leases, "RENEW_S", 0.3)
    url = "s3://backups/main"
    with cluster.client() as store:
        use_s3(store, monkeypatch, tmp_path)
        store.files.mkdir("/backups")
        first = client.backup.create(url, passphrase="p", new_target=True)
        sizes = s3_target.S3Target(url).sizes("packs")
        pack = f"/backups/main/packs/{max(sizes, key=sizes.get)}"
        store.files.put(pack, store.files.cat(pack)[:-8] + bytes(8))
    assert not client.backup.verify(url, passphrase="p").ok
    assert "found" in source.cli("backup", "status").stdout
    assert "ended" in source.cli("backup", "status", "--clear-damage").stdout
    client.backup.create(url, passphrase="p", new_target=True)
    assert client.backup.verify(url, passphrase="p").ok
    with leases.reading(s3_target.S3Target(url), first.id):
        assert client.backup.prune(url, keep=1, passphrase="p").removed == []
    assert client.backup.prune(url, keep=1, passphrase="p").removed == [first.id]


@pytest.mark.nightly
@pytest.mark.root
@pytest.mark.parametrize("filler_bytes", [0, 100_000], ids=["inodes", "blocks"])
def test_completely_full_target_is_pruned(client, target, filler_bytes):
    with disks.mounted(target, "size=12m,nr_inodes=200"):
        first, _ = (client.backup.create(target, new_target=True) for _ in range(2))
        with suppress(OSError):
            for number in itertools.count():
                (target / str(number)).write_bytes(bytes(filler_bytes))
        assert client.backup.prune(target, keep=1).removed == [first.id]


@pytest.mark.nightly
@pytest.mark.root
def test_read_only_target_is_read(client, target, tmp_path):
    with disks.mounted(target, "size=12m"):
        client.backup.create(target, new_target=True)
        subprocess.run(["mount", "-o", "remount,ro", target], check=True)
        assert client.backup.verify(target).ok
        assert client.backup.get(target, "/d", tmp_path / "out").files == 3


def test_only_a_completed_backup_is_recorded(cluster, target, monkeypatch):
    def finding():
        return next(
            line for line in cluster.cli("doctor").output.splitlines() if line.split()[1:2] == ["backup:"]
        )

    def full(*_):
        raise TargetError("the target is full")

    cluster.settle()
    assert cluster.cli("backup", "status", "--max-age", "1h").exit_code == 0
    with cluster.client() as client:
        with monkeypatch.context() as patch:
            patch.setattr("raftos.backup.repository.Repository.write_manifest", full)
            assert cluster.cli("backup", "create", str(target)).exit_code == 1
        assert not finding().startswith("ok")
        assert "BACKUP_OVERDUE" in [each.alarm for each in client.status().alarms]
        made = client.backup.create(target)
        assert (record := client.backup.status()).revision == made.revision
        assert "BACKUP_OVERDUE" not in [each.alarm for each in client.status().alarms]
    cluster.settle()
    metrics = cluster.request(cluster.members[1], "/metrics").body.decode()
    [sample] = [line for line in metrics.splitlines() if line.startswith("raftos_backup_last_success")]
    assert float(sample.split()[1]) == record.completed_ms / 1000
    cluster.pause(cluster.members[0])
    assert finding().startswith("ok")
    assert "node n1" in cluster.cli("doctor").output


def test_doctor_names_a_backup_that_is_newer_than_the_recorded_one(cluster, target, tmp_path):
    cluster.settle()
    assert cluster.cli("backup", "create", str(target)).exit_code == 0
    assert cluster.cli("backup", "status", "--max-age", "1s").exit_code == 0
    wait_until("the backup is overdue", lambda: "BACKUP_OVERDUE" in cluster.cli("status").output)
    assert "is not recorded as complete" not in cluster.cli("doctor").output
    assert cluster.cli("snapshot", "save", str(tmp_path / "snapshot")).exit_code == 0
    wait_until("doctor names it", lambda: "is not recorded as complete" in cluster.cli("doctor").output)


def test_suspect_backup_warns_and_displaces_no_other(source, client, target, monkeypatch):
    good = client.backup.create(target, new_target=True)
    with monkeypatch.context() as patch:
        patch.setattr("raftos.consensus.snapshots.Header.is_disputed", True)
        assert "may hold a changed value" in source.cli("backup", "create", str(target)).stderr
    assert "may hold a changed value" in source.cli("backup", "verify", str(target)).stderr
    assert client.backup.status().revision == good.revision
    assert client.backup.prune(target, keep=1).removed == []


@pytest.mark.nightly
def test_unfinished_restore_of_a_seed_keeps_only_its_backup(client, target, tmp_path):
    older, restored = (client.backup.create(target, new_target=True).id for _ in range(2))
    largest_pack(target).unlink()
    with Hosts(tmp_path / "hosts", 1) as hosts:
        hosts.start(0, "--restore-from", target)
        hosts.wait_for_voters(1)
        directory = DirectoryTarget(target)
        wait_until(
            "it waits to retry", lambda: leases.being_read(directory, [older, restored]) == {restored}, 90
        )


@pytest.mark.parametrize("posts", [1, 5])
def test_chat_follower_reports_a_restore(tmp_path, target, posts):
    with Hosts(tmp_path / "hosts", 1) as hosts:
        hosts.start(0)
        hosts.wait_for_voters(1)
        with hosts.client() as client:
            client.chat.create("room")
            client.backup.create(target)
            with client.chat.follow("room") as stream:
                for number in range(3):
                    client.chat.send("room", "lost")
                    assert next(stream).sequence == number + 1
                hosts.kill(0)
                shutil.rmtree(hosts.directory(0))
                hosts.start(0, "--restore-from", target)
                hosts.wait_for_voters(1)
                with hosts.client() as other:
                    for _ in range(posts):
                        other.chat.send("room", "new")
                with pytest.raises(InvalidInput, match="restore"):
                    next(stream)
