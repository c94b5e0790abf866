"""The cold tier with real daemons and disks."""

import os
import random
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftos.client import Client
from raftos.errors import NotFound, Unavailable
from tests.cluster.backup.places import other_home
from tests.cluster.disks.encryption_commands import cli, key_file
from tests.cluster.harness import disks
from tests.cluster.harness.contents import folder_of, wait_balanced, wait_clean
from tests.cluster.harness.daemons import running_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]
MIB = 2**20
MARKER = "cold-marker-5f1c9e"
CONTENT = MARKER.encode() + random.Random(1).randbytes(12 * MIB)


def start(cluster, cold, **settings):
    cold.mkdir(exist_ok=True)
    for member in cluster.members:
        cluster.configure(member, cold_dir=str(cold), tasks=False, **settings)
    cluster.start()
    cluster.settle()


def hot_chunks(cluster):
    return [file for member in cluster.members for file in folder_of(cluster, member).glob("chunks/*/*")]


def cold_bytes(cluster):
    return sum(
        node["tiers"]["cold_bytes"] for node in cluster.status(cluster.members[0])["nodes"] if node["tiers"]
    )


def cool(cluster):
    wait_clean(cluster, cluster.members[0])
    for file in hot_chunks(cluster):
        os.utime(file, (1, 1))
    wait_until("all chunks are cold", lambda: not hot_chunks(cluster), 60)


def alarms(cluster):
    return str(
        [each for each in cluster.status(cluster.members[0])["alarms"] if each["alarm"] == "COLD_TIER"] or ""
    )


def test_demotion_backup_promotion_and_draining(tmp_path, monkeypatch):
    content = random.Random(2).randbytes(64 * MIB)
    with running_cluster(tmp_path, 1) as cluster:
        [member] = cluster.members
        start(cluster, tmp_path / "cold")
        with cluster.client() as client:
            client.files.put("/d/big", content)
            assert client.files.status("/d/big").chunks > 16  # Content-defined.
            cool(cluster)
            assert client.backup.create(tmp_path / "backup").complete
            with other_home(cluster, tmp_path / "other", monkeypatch):
                tiered = os.environ | {"RAFTOS_COLD_DIR": str(tmp_path / "cold"), "RAFTOS_COLD_AFTER": "1s"}
                restore = ["backup", "restore", tmp_path / "backup", "--nodes", "1", "--detach"]
                subprocess.run([Path(sys.executable).with_name("raftos"), *restore], env=tiered, check=True)
                with Client() as restored:
                    assert restored.files.cat("/d/big") == content
            assert len(list((tmp_path / "cold").iterdir())) == 2
            assert cold_bytes(cluster) == len(content)  # The backup promoted nothing.
            assert "HOT / COLD" in cluster.cli("status").output
            assert b'raftos_storage_tier_bytes{tier="cold"} 6.7' in cluster.request(member, "/metrics").body
            assert "1 file warmed" in cluster.cli("fs", "warm", "/d").output
            assert cold_bytes(cluster) == client.files.warm("/d/big").moved_bytes == 0
            with pytest.raises(NotFound):
                client.files.warm("/none")
            cool(cluster)
            cluster.stop()
            cluster.configure(member, cold_dir=None)
            cluster.start()
            wait_until("the tier is drained", lambda: cluster.node(member)["tiers"] is None)
            assert client.files.cat("/d/big") == content


def test_replicas_promote_and_replace_an_unmounted_disk(tmp_path):
    with running_cluster(tmp_path, 3) as cluster:
        start(cluster, tmp_path / "cold")
        wait_balanced(cluster)
        with cluster.client() as client:
            client.files.mkdir("/d")
            client.files.set("/d", copies=2)
            client.files.put("/d/big", CONTENT)
            cool(cluster)
            assert client.files.warm("/").moved_bytes == 2 * len(CONTENT)
            cool(cluster)
            replicas = client.files.stat("/d/big").replicas
        [other] = [member for member in cluster.members if member.name not in replicas]
        assert cluster.request(other, "/v1/files/content/d/big").body == CONTENT
        wait_until("the replicas that were read are hot", lambda: cold_bytes(cluster) == len(CONTENT))
        cool(cluster)
        lost = next((tmp_path / "cold").glob("*/chunks/*/*")).parents[2]
        shutil.move(lost, tmp_path / "away")
        for member in cluster.members:
            assert cluster.request(member, "/v1/files/content/d/big").body == CONTENT
        wait_until("the alarm is raised", lambda: str(lost) in alarms(cluster))
        wait_clean(cluster, other)
        lost.mkdir()
        wait_until("the alarm clears", lambda: not alarms(cluster))


@pytest.mark.root
def test_crowded_hot_disk_spills_until_the_cold_one_is_full(tmp_path):
    cold = tmp_path / "cold"
    with running_cluster(tmp_path, 1) as cluster, disks.mounted(cold, "size=8m"):
        start(cluster, cold)
        cluster.stop()
        with (
            disks.mounted(hot := folder_of(cluster, cluster.members[0]), "size=200m"),
            cluster.client() as client,
        ):
            cluster.start()
            client.files.put("/big", CONTENT)
            disks.fill(hot / "filler", spare_bytes=20 * MIB)
            wait_until("the cold disk is full", lambda: "is full" in alarms(cluster))
            assert cold_bytes(cluster)
            assert client.files.cat("/big") == CONTENT
            disks.resize(cold, "64m")
            wait_until("the rest is demoted", lambda: not hot_chunks(cluster) and not alarms(cluster))


@pytest.mark.root
def test_cold_tier_of_an_encrypted_member_is_encrypted(tmp_path):
    with (
        disks.Image(tmp_path / "hot", size="512M") as hot,
        disks.Image(tmp_path / "cold") as cold,
        running_cluster(hot.folder, 1) as cluster,
    ):
        [member] = cluster.members
        start(cluster, cold.folder)
        with cluster.client() as client:
            client.files.put("/before", CONTENT[::-1])
            cool(cluster)
            cluster.stop()
            enable = (
                "encryption",
                "enable",
                "--config",
                cluster.dev.home(member).config_file,
                "--key-file",
                key_file(tmp_path),
            )
            with disks.mounted(cold.folder, "size=1m"):
                assert "mount its disk" in cli(*enable, code=4)
            cli(*enable)
            cli(*enable, "--new-data-key")
            cluster.start()
            client.files.put("/after", CONTENT)
            cool(cluster)
            [directory] = cold.folder.glob("raftos-cold-*")
            with disks.mounted(cold.folder, "size=64m"):
                wait_until("the alarm is raised", lambda: "is missing" in alarms(cluster))
                with pytest.raises(Unavailable):
                    client.files.drop_lost()
                directory.mkdir()
                wait_until("tmpfs is rejected", lambda: "not support encryption" in alarms(cluster))
                assert not any(directory.iterdir())
            assert not cold.find({"content": MARKER})  # This remounts it, and so locks it.
            wait_clean(cluster, member)
            assert client.files.cat("/after") == client.files.cat("/before")[::-1] == CONTENT
