"""Tests of `raftos node promote`, `node remove` and `snapshot save`, and of joining members in status."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from raftos.client import Client
from raftos.consensus.memory import MemoryCluster, MemorySnapshot
from raftos.errors import Conflict
from tests.unit.cli.conftest import Raftos

pytestmark = [pytest.mark.timeout(60), pytest.mark.usefixtures("cluster")]


def add(name: str, role: str = "learner") -> None:
    with Client() as client:
        client.members.add(
            f"id-{name}",
            name,
            peer_address="127.0.0.1:4104",
            endpoint="http://127.0.0.1:4004",
            role="learner" if role == "learner" else "voter",
        )


def test_learner_that_never_responded_is_shown_as_a_learner(raftos: Raftos) -> None:
    add("n4")
    nodes = json.loads(raftos("status", "-o", "json").stdout)["nodes"]
    assert [(node["name"], node["role"], node["state"]) for node in nodes][-1] == ("n4", "learner", "joining")
    assert "learner" in raftos("status").stdout


@pytest.mark.parametrize("name", ["n4", "id-n4"])
def test_promote_and_remove_are_idempotent(raftos: Raftos, name: str) -> None:
    add("n4")
    for verb, first, again in (
        (("promote",), "now a voter", "already a voter"),
        (("remove", "--yes"), "was removed", "already"),
    ):
        for said in (first, again):
            done = raftos("node", *verb, name)
            assert done.exit_code == 0, done.stderr
            assert said in done.stderr
    done = raftos("node", "remove", name, "--yes", "-o", "json")
    assert json.loads(done.stdout) == {"id": "id-n4", "name": "n4", "role": "none", "changed": False}


def test_removing_the_leader_transfers_leadership(raftos: Raftos, memory_cluster: MemoryCluster) -> None:
    assert memory_cluster.leader_id == "n1"
    assert raftos("node", "remove", "n1", "--yes").exit_code == 0
    assert memory_cluster.leader_id == "n2"
    assert memory_cluster.configuration.voters == ("n2", "n3")


@pytest.mark.parametrize(
    ("answer", "exit_code", "said"),
    [
        (b"", 2, "--yes"),
        (b"n\n", 1, "nothing was changed"),
        (b"status\n", 2, "neither yes nor no"),
        (b"y\n", 0, "was removed"),
    ],
)
def test_remove_requires_confirmation(
    raftos: Raftos, memory_cluster: MemoryCluster, answer: bytes, exit_code: int, said: str
) -> None:
    done = raftos("node", "remove", "n3", stdin=answer)
    assert done.exit_code == exit_code, done.stderr
    assert said in done.stderr, done.stderr
    assert ("n3" in memory_cluster.configuration.voters) is (exit_code != 0)


def test_prompt_never_prints_a_piped_password(raftos: Raftos, memory_cluster: MemoryCluster) -> None:
    """In `echo PASSWORD | raftos login HOST --user NAME`, the first prompt reads the password."""
    done = raftos("node", "remove", "n3", stdin=b"hunter2\n")
    assert done.exit_code == 2, done.stderr
    assert "hunter2" not in done.stderr, done.stderr


def test_remove_rejects_quorum_loss_and_unknown_members(
    raftos: Raftos, memory_cluster: MemoryCluster
) -> None:
    memory_cluster.cut("n3")
    refused = raftos("node", "remove", "n2", "--force", "--yes")
    assert refused.exit_code == 4
    assert "majority" in refused.stderr
    assert raftos("node", "remove", "nobody", "--yes").exit_code == 3
    assert raftos("node", "promote", "nobody").exit_code == 3


def test_status_reports_an_incomplete_join(raftos: Raftos, memory_cluster: MemoryCluster) -> None:
    memory_cluster.changing = True
    with Client(timeout_s=0.3) as client, pytest.raises(Conflict, match="in progress"):
        client.members.add("id-n4", "n4", peer_address="127.0.0.1:1", endpoint="http://127.0.0.1:1")
    shown = raftos("status")
    assert "none" in shown.stdout
    assert "n4 has not joined yet" in shown.stderr


def test_snapshot_save_reports_the_file_size_and_index(raftos: Raftos, tmp_path: Path) -> None:
    raftos("kv", "put", "a", "1")
    file = tmp_path / "backup"
    done = raftos("snapshot", "save", str(file), "--no-verify", "-o", "json")
    assert done.exit_code == 0, done.stderr
    value = json.loads(done.stdout)
    assert value["file"] == str(file)
    assert value["size_bytes"] == file.stat().st_size
    assert f"index {value['index']}" in raftos("snapshot", "save", str(file), "--no-verify").stderr


def test_corrupt_snapshot_does_not_replace_the_existing_file(
    raftos: Raftos, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = tmp_path / "backup"
    file.write_text("yesterday's")
    with monkeypatch.context() as patch:
        read = MemorySnapshot.read
        patch.setattr(MemorySnapshot, "read", lambda *given: read(*given)[:-8] + bytes(8))
        done = raftos("snapshot", "save", str(file))
    assert done.exit_code == 1
    assert "no reachable member sent an intact state" in done.stderr
    assert f"{file} is unchanged" in done.stderr
    assert [each.name for each in tmp_path.glob("backup*")] == ["backup"]
    assert file.read_text() == "yesterday's"
    assert "checked" in raftos("snapshot", "save", str(file)).stderr
    assert file.read_text(errors="replace") != "yesterday's"


def test_snapshot_save_fails_without_a_directory_or_quorum(
    raftos: Raftos, memory_cluster: MemoryCluster, tmp_path: Path
) -> None:
    assert raftos("snapshot", "save", str(tmp_path / "no" / "backup")).exit_code == 1
    for name in ("n2", "n3"):
        memory_cluster.cut(name)
    assert raftos("snapshot", "save", str(tmp_path / "backup"), "--timeout", "0.5").exit_code == 5
    assert raftos("snapshot", "save", str(tmp_path / "backup"), "--stale", "--no-verify").exit_code == 0
