"""Adding and removing members of a running cluster, with real daemons and the CLI."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.cluster.harness.daemons import EXPELLED, Cluster
from tests.cluster.harness.growing import Growing
from tests.cluster.harness.writers import Writers
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(300)

WRITES = 30


@pytest.fixture
def growing(cluster: Cluster) -> Growing:
    """A cluster that has enabled the newest feature level; before that, no member can be removed."""
    cluster.settle()
    return Growing(cluster)


@pytest.mark.nightly
@pytest.mark.parametrize("idle", [1], indirect=True)
def test_growing_and_shrinking_under_load_loses_nothing(growing: Growing) -> None:
    """1 -> 3 -> 5 -> 3 -> 1 members: every acknowledged write is applied exactly once."""
    with Writers(growing.cluster, 4) as writers:
        for _ in range(4):
            writers.progress(WRITES)
            growing.ok("dev", "add")
        assert sorted(growing.roles()) == ["n1", "n2", "n3", "n4", "n5"]
        for number in ("2", "4", "3", "5"):
            writers.progress(WRITES)
            growing.ok("dev", "remove", number, "--yes")
        writers.progress(WRITES)
    assert growing.roles() == {"n1": "leader"}
    writers.check()


@pytest.mark.nightly
def test_the_leader_is_removed_under_load(growing: Growing) -> None:
    """The leader transfers leadership and exits, no write is lost, and a restart suggests `dev rejoin`.

    The removal is requested with the leader as the only endpoint.
    """
    leader = growing.cluster.leader()
    with Writers(growing.cluster, 5) as writers:
        writers.progress(WRITES)
        growing.ok("node", "remove", leader.name, "--yes", "--endpoint", leader.endpoint)
        writers.progress(WRITES)
    growing.cluster.wait_expelled(leader)
    growing.cluster.members = [each for each in growing.cluster.members if each.name != leader.name]
    writers.check()
    states = {node["name"]: node["state"] for node in growing.json("dev", "status")["nodes"]}
    assert states[leader.name] == "removed"
    rejected = growing.run("dev", "restart", leader.name)
    assert rejected.returncode == 4
    assert "dev rejoin" in rejected.stderr
    again = growing.run("node", "remove", leader.name, "--yes")
    assert again.returncode == 0
    assert "already" in again.stderr
    growing.cluster.forgive(EXPELLED)


@pytest.mark.nightly
def test_member_removed_while_down_exits_on_restart(growing: Growing) -> None:
    """The other members notify it of its removal at startup, and `dev restart` reports that."""
    member = growing.cluster.followers()[0]
    growing.cluster.kill(member)
    growing.ok("node", "remove", member.name, "--yes")
    growing.cluster.forgive(EXPELLED)
    rejected = growing.run("dev", "restart", member.name)
    assert rejected.returncode == 1, rejected.stderr
    assert f"{member.name} exited during startup" in rejected.stderr
    assert EXPELLED in rejected.stderr


@pytest.mark.nightly
def test_a_lost_leader_is_replaced_with_one_command(growing: Growing) -> None:
    """Its data directory is deleted while it is down, and it rejoins with the same name and a new id."""
    leader = growing.cluster.leader()
    growing.ok("kv", "put", "a", "1")
    growing.cluster.kill(leader)
    shutil.rmtree(growing.cluster.dev.home(leader).data)
    growing.ok("dev", "rejoin", leader.name)
    member = growing.member(leader.name)
    assert member.id != leader.id
    assert growing.roles()[leader.name] in {"leader", "follower"}
    with growing.cluster.client(member) as client:
        assert client.kv.get("a").value == b"1"
    growing.cluster.settle()


@pytest.mark.nightly
def test_a_damaged_member_rejoins_and_its_data_is_kept(growing: Growing) -> None:
    """The damaged data directory is renamed and retained for inspection."""
    member = growing.cluster.followers()[0]
    growing.cluster.kill(member)
    growing.cluster.configure(member, auto_repair=False)
    journal = growing.cluster.dev.home(member).data / "journal"
    segment = max(journal.iterdir(), key=lambda file: file.stat().st_size)
    raw = bytearray(segment.read_bytes())
    raw[40] ^= 0xFF
    segment.write_bytes(raw)
    assert growing.run("dev", "restart", member.name).returncode == 1
    growing.cluster.forgive("journal")
    growing.ok("dev", "rejoin", member.name)
    kept = growing.cluster.dev.home(member).folder / f"data.was-{member.id}"
    assert (kept / "journal" / segment.name).read_bytes() == bytes(raw)
    growing.cluster.settle()


@pytest.mark.nightly
def test_learner_serves_reads_and_votes_once_promoted(growing: Growing) -> None:
    """It stays a learner while it is down. After promotion, the quorum of three needs its vote."""
    growing.ok("dev", "add", "--learner")
    growing.ok("kv", "put", "a", "1")
    learner = growing.member("n4")
    assert growing.roles()["n4"] == "learner"
    with growing.cluster.client(learner) as client:
        assert client.kv.get("a").value == b"1"
        assert client.kv.get("a", stale=True).value == b"1"
    growing.cluster.kill(learner)
    assert growing.roles()["n4"] == "learner"
    growing.ok("dev", "restart", "4")
    growing.ok("node", "promote", "n4")
    assert growing.roles()["n4"] == "follower"
    promoted, leader = growing.member("n4"), growing.cluster.leader()
    growing.cluster.pause(promoted)
    growing.cluster.kill(leader)
    assert growing.run("kv", "put", "b", "1", "--timeout", "1").returncode == 5
    growing.cluster.resume(promoted)
    growing.ok("kv", "put", "b", "1")
    growing.ok("dev", "restart", leader.name)
    growing.cluster.settle()


@pytest.mark.nightly
def test_removal_that_would_lose_quorum_is_rejected(growing: Growing) -> None:
    """With one of three members dead, only the dead one can be removed."""
    dead, alive = growing.cluster.followers()
    growing.cluster.kill(dead)
    for force in ([], ["--force"]):
        assert growing.run("node", "remove", alive.name, "--yes", *force).returncode == 4
    growing.ok("node", "remove", dead.name, "--yes")
    growing.ok("kv", "put", "a", "1")


@pytest.mark.nightly
def test_cluster_restarts_on_different_ports(growing: Growing) -> None:
    growing.ok("dev", "add")
    growing.ok("kv", "put", "a", "1")
    before = growing.member("n4")
    growing.ok("dev", "stop")
    first = str(free_port())
    growing.ok("dev", "start", "--detach", "--port", first, "--data-dir", growing.cluster.dev.directory)
    after = growing.member("n4")
    assert after.id == before.id
    assert after.api_port == int(first) + 3
    assert growing.ok("kv", "get", "a") == "1\n"
    assert len(growing.roles()) == 4
    growing.cluster.settle()


@pytest.mark.nightly
def test_standalone_member_joins_and_restarts(
    growing: Growing, tmp_path: Path, running: Callable[[list[str]], subprocess.Popen[bytes]]
) -> None:
    """The first start uses `--join`; later starts need no join, even on another port.

    The CLI locks the directory only until the daemon runs, so `--prepare` succeeds next to it.
    """
    program = [sys.executable, "-c", "from raftos_cli.main import main; main()"]
    start = [*program, "start", "--data-dir", str(tmp_path / "mine")]
    daemon = running([*start, "--name", "n9", "--join", growing.cluster.members[1].endpoint])
    wait_until("n9 votes", lambda: growing.roles().get("n9") == "follower")
    assert running([*start, "--prepare"]).wait(20) == 0
    daemon.terminate()
    assert daemon.wait(20) == 0
    daemon = running(start)
    wait_until("n9 is back", lambda: _state(growing, "n9") == "alive")
    daemon.terminate()
    assert daemon.wait(20) == 0
    endpoint = f"{growing.cluster.members[0].scheme}://127.0.0.1:{(port := free_port())}"
    running([*start, "--port", str(port)])
    wait_until("n9 is known by its new address", lambda: _endpoint(growing, "n9") == endpoint)
    wait_until("n9 is back", lambda: _state(growing, "n9") == "alive")
    assert growing.ok("kv", "put", "there", "1", "--endpoint", endpoint)


def _state(growing: Growing, name: str) -> str | None:
    return next((node["state"] for node in growing.json("status")["nodes"] if node["name"] == name), None)


def _endpoint(growing: Growing, name: str) -> str | None:
    return next((node["endpoint"] for node in growing.json("status")["nodes"] if node["name"] == name), None)


@pytest.fixture
def running(growing: Growing) -> Iterator[Callable[[list[str]], subprocess.Popen[bytes]]]:
    """A function that starts a process with the cluster's RAFTOS_HOME; all are killed after the test."""
    started: list[subprocess.Popen[bytes]] = []

    def run(command: list[str]) -> subprocess.Popen[bytes]:
        environment = {**os.environ, "RAFTOS_HOME": str(growing.home)}
        started.append(
            subprocess.Popen(command, env=environment, stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        )
        return started[-1]

    yield run
    for process in started:
        process.kill()
        process.wait()
