"""Saving, inspecting and restoring snapshots, and recovery from a lost quorum, through the CLI."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.cluster.harness.daemons import Cluster
from tests.cluster.harness.growing import Growing
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def growing(cluster: Cluster) -> Growing:
    return Growing(cluster)


@pytest.mark.nightly
def test_a_cluster_is_saved_inspected_and_restored_into_another(growing: Growing, tmp_path: Path) -> None:
    """The new cluster has all saved keys and new member ids, and the old one keeps running."""
    with growing.cluster.client() as client:
        for number in range(200):
            client.kv.put(f"k/{number}", str(number))
        revision = client.kv.put("last", "1").revision
    backup = tmp_path / "backup"
    saved = growing.json("snapshot", "save", backup)
    assert saved["size_bytes"] == backup.stat().st_size
    growing.ok("kv", "put", "later", "1")
    report = growing.json("snapshot", "inspect", backup)
    assert report["ok"] is True
    assert report["index"] == saved["index"]
    assert report["revision"] >= revision
    other = tmp_path / "other"
    try:
        growing.ok("snapshot", "restore", backup, "--nodes", "5", "--detach", home=other)
        assert json.loads(growing.ok("status", "-o", "json", home=other))["restore"] == "paused"
        assert growing.ok("kv", "get", "k/199", home=other) == "199\n"
        assert growing.run("kv", "get", "later", home=other).returncode == 3
        growing.ok("kv", "put", "new", "1", home=other)
        status = json.loads(growing.ok("status", "-o", "json", home=other))
        assert [node["state"] for node in status["nodes"]] == ["alive"] * 5
        assert not {node["id"] for node in status["nodes"]} & {
            member.id for member in growing.cluster.members
        }
        stamps = {
            (stamp["index"], stamp["hash"]) for node in status["nodes"] if (stamp := node["state_hash"])
        }
        assert len(stamps) == len(dict(stamps)), "members at the same index have the same hash"
        rejected = growing.run("snapshot", "restore", backup, home=other)
        assert rejected.returncode == 4
        assert "already running" in rejected.stderr
        growing.ok("dev", "stop", home=other)
        rejected = growing.run("snapshot", "restore", backup, home=other)
        assert rejected.returncode == 2
        assert "not empty" in rejected.stderr
    finally:
        growing.run("dev", "stop", "--purge", home=other)
    assert growing.ok("kv", "get", "later") == "1\n"


@pytest.mark.nightly
def test_inspect_and_restore_reject_a_damaged_snapshot(growing: Growing, tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    growing.ok("snapshot", "save", backup)
    raw = bytearray(backup.read_bytes())
    raw[len(raw) // 2] ^= 1
    backup.write_bytes(raw)
    assert growing.run("snapshot", "inspect", backup).returncode == 1
    assert growing.run("snapshot", "restore", backup, "--detach", home=tmp_path / "other").returncode == 1
    assert not (tmp_path / "other" / "dev" / "data").exists()


@pytest.mark.nightly
def test_cluster_is_recovered_from_one_member(growing: Growing) -> None:
    """The survivor keeps its data and accepts writes, and the others rejoin with new ids."""
    growing.ok("kv", "put", "a", "1")
    growing.cluster.settle()
    first, *others = growing.cluster.members
    growing.cluster.kill(*others)
    rejected = growing.run("dev", "recover", "1")
    assert rejected.returncode == 2
    assert "--yes" in rejected.stderr
    wrong = growing.run("dev", "recover", "1", "--yes", "prod")
    assert wrong.returncode == 2
    assert "nothing was changed" in wrong.stderr
    growing.ok("dev", "recover", "1", "--yes", "dev")
    assert growing.ok("kv", "get", "a") == "1\n"
    growing.ok("kv", "put", "b", "2")
    wait_until("the lost members are removed", lambda: growing.roles() == {first.name: "leader"})
    assert growing.run("dev", "restart", "2").returncode == 4
    for other in others:
        growing.ok("dev", "rejoin", other.name)
    assert len(growing.roles()) == 3
    growing.cluster.settle()
    with growing.cluster.client(growing.member("n3")) as client:
        assert client.kv.get("b").value == b"2"


@pytest.mark.nightly
def test_recovery_is_rejected_while_other_members_run(growing: Growing) -> None:
    """Recovering next to running members would split the cluster in two."""
    rejected = growing.run("dev", "recover", "1", "--yes", "dev")
    assert rejected.returncode == 4
    assert "still run" in rejected.stderr
    wait_until("the cluster serves", lambda: growing.run("kv", "put", "a", "1").returncode == 0)
