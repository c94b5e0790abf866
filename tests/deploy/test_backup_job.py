"""The commands of the chart's backup job, against a real member."""

import os

import pytest

from raftos import Client
from tests.cluster.backup.places import other_home
from tests.cluster.harness.daemons import running_cluster
from tests.compat.releases import CURRENT
from tests.deploy.manifests import chart, named, parsed
from tests.unit.backup.stored_backups import flip, place_of

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]


def commands(*values):
    job = named(
        parsed(chart("backup.enabled=true,backup.existingClaim=claim", *values)), "CronJob", "raftos-backup"
    )
    pod = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    return [each["args"] for each in (*pod["initContainers"], *pod["containers"])]


def test_flipped_bit_is_reported_and_the_next_backup_restores_whole(tmp_path, monkeypatch):
    target = tmp_path / "raftos"
    content = os.urandom(50_000)
    strict = commands(
        "backup.requireExisting=true,backup.keepDaily=7,backup.keepWeekly=5,backup.keepMonthly=12"
    )
    assert strict[1][-3:] == ["--keep-daily=7", "--keep-weekly=5", "--keep-monthly=12"]

    def local(word):
        if word.startswith("--endpoint="):
            return f"--endpoint={cluster.members[0].endpoint}"
        return word.replace("/mnt/backup", str(tmp_path))

    def exit_codes(job):
        home = cluster.directory / "home"
        return [CURRENT.run("raftos", *map(local, words), home=home, check=False).returncode for words in job]

    def metrics():
        return cluster.request(cluster.members[0], "/metrics").body.decode()

    with running_cluster(tmp_path / "cluster", 1) as cluster:
        cluster.start()
        with cluster.client() as client:
            client.files.put("/file", content)
        assert exit_codes(strict) == [3, 3]
        assert exit_codes(commands()) == [0, 0]
        flip(*place_of(target, content))
        assert exit_codes(commands()) == [0, 1]
        assert "a backup target is damaged" in cluster.cli("doctor").output
        assert 'warning="BACKUP_DAMAGED"} 1' in metrics()
        assert "complete" not in cluster.cli("backup", "ls", str(target)).stdout
        assert cluster.cli("status", "--check").exit_code == 0

        assert exit_codes(strict) == [0, 0]
        assert "a backup target was damaged" in cluster.cli("doctor").output
        assert "BACKUP_DAMAGED" not in metrics()
        assert "raftos_backup_last_damage_timestamp_seconds 1" in metrics()
        with cluster.client() as client:
            assert len(client.backup.verify(target).restorable) == 3
            of_cluster = f"--of-cluster={client.backup.list(target)[0].cluster_id[:8]}"
        with other_home(cluster, tmp_path / "new", monkeypatch) as run:
            done = run("backup", "restore", target, of_cluster, "--nodes", "1", "--paused", "--detach")
            assert done.returncode == 0, done.stderr
            with Client() as restored:
                assert restored.files.cat("/file") == content
