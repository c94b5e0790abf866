"""What agents need in containers: draining before they stop, and outliving the cluster that they joined."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from raftos.config import AgentConfig, load_agent
from tests.cluster.harness.agents import isolated_agent, needs_root
from tests.cluster.harness.daemons import Cluster, running_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]


def started(cluster: Cluster, folder: Path, monkeypatch: pytest.MonkeyPatch, token: str = "") -> AgentConfig:
    """Prepare an agent with `token` or a new one of `cluster`, and return the agent's configuration."""
    token = token or cluster.cli("token", "create", "--role", "agent").stdout.strip()
    endpoint = cluster.members[0].endpoint
    with monkeypatch.context() as patch:
        patch.setenv("RAFTOS_TOKEN", token)
        done = cluster.cli("start", "--agent", "--endpoint", endpoint, "--data-dir", str(folder), "--prepare")
    assert done.exit_code == 0, done.output
    known = load_agent(folder / "member.json")
    assert known is not None
    return known


def test_agent_switches_to_the_cluster_of_its_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This is a reinstalled cluster. A new token of the same cluster changes nothing."""
    monkeypatch.setenv("RAFTOS_DEV_TLS", "1")
    folder = tmp_path / "agent"
    with running_cluster(tmp_path / "first", 1) as first, running_cluster(tmp_path / "second", 1) as second:
        first.start()
        second.start()
        before = started(first, folder, monkeypatch)
        assert started(first, folder, monkeypatch) == before
        after = started(second, folder, monkeypatch)
    assert after.member_id == before.member_id
    assert after.authority != before.authority
    assert after.endpoints == (second.members[0].endpoint,)


def test_rejected_agent_enrolls_again_only_with_a_new_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A cluster that is reinstalled with the same secret has the same CA, but rejects the old credential."""
    folder = tmp_path / "agent"
    with running_cluster(tmp_path, 1) as cluster:
        cluster.start()
        token = cluster.cli("token", "create", "--role", "agent").stdout.strip()
        before = started(cluster, folder, monkeypatch, token)
        assert cluster.cli("token", "revoke", before.token.split("_")[2]).exit_code == 0
        assert started(cluster, folder, monkeypatch, token) == before
        after = started(cluster, folder, monkeypatch)
    assert after.member_id == before.member_id
    assert after.token != before.token


@pytest.mark.parametrize("tls", ["0", "1"])
def test_enrolled_agent_needs_no_join_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tls) -> None:
    monkeypatch.setenv("RAFTOS_DEV_TLS", tls)
    folder = tmp_path / "agent"
    with running_cluster(tmp_path, 1) as cluster:
        cluster.start()
        token = cluster.cli("token", "create", "--role", "agent").stdout.strip()
        before = started(cluster, folder, monkeypatch, token)

        def restart(variable: str, value: str):
            with monkeypatch.context() as patch:
                patch.setenv(variable, value)
                url = cluster.members[0].endpoint
                return cluster.cli("start", "--agent", "--join", url, "--data-dir", str(folder), "--prepare")

        assert restart("RAFTOS_TOKEN", token).exit_code == 0
        assert cluster.cli("token", "revoke", token.split("_")[2]).exit_code == 0
        assert restart("RAFTOS_TOKEN", token).exit_code == 0
        assert restart("RAFTOS_TOKEN_FILE", str(tmp_path / "missing")).exit_code == 0
        assert load_agent(folder / "member.json") == before
        assert cluster.cli("token", "revoke", before.token.split("_")[2]).exit_code == 0
        rejected = restart("RAFTOS_TOKEN", token)
        assert rejected.exit_code == 6, rejected.output
        assert "expired" in rejected.output, rejected.output
        new = cluster.cli("token", "create", "--role", "agent").stdout.strip()
        assert restart("RAFTOS_TOKEN", new).exit_code == 0
        assert load_agent(folder / "member.json").token != before.token


@needs_root
def test_agent_drains_before_it_exits(tmp_path: Path) -> None:
    """Its task finishes, its service instance moves, and after a restart it takes tasks again."""
    ready = tmp_path / "ready"
    variables = {"RAFTOS_DRAIN_TIMEOUT_S": "120", "RAFTOS_READY_FILE": str(ready)}
    with running_cluster(tmp_path, 1) as cluster:
        cluster.start()
        with cluster.client() as client:
            member = cluster.members[0].name
            cluster.wait_registered()
            client.machines.drain(member)
            with isolated_agent(cluster, tmp_path / "agent", **variables) as agent:
                wait_until("the agent is ready", ready.exists)
                run = ("service", "run", "web", "--drain", "1s", "--wait", "--", "sleep", "600")
                assert cluster.cli(*run).exit_code == 0
                task = cluster.cli("task", "submit", "-o", "name", "--", "sleep", "8").stdout.strip()
                wait_until("the task runs", lambda: client.tasks.show(task).state == "running")
                client.machines.undrain(member)
                agent.terminate()
                assert agent.wait(60) == 0
                assert not ready.exists()
                assert client.tasks.show(task).state == "succeeded"
                assert [each.node for each in client.services.instances("web")] == [member]
            with isolated_agent(cluster, tmp_path / "agent", **variables):
                submit = ("task", "submit", "--label", "node=agent", "--wait", "--", "true")
                assert cluster.cli(*submit).exit_code == 0
            assert cluster.cli("service", "rm", "web").exit_code == 0


@needs_root
@pytest.mark.parametrize(("timeout_s", "signals"), [(1, 1), (600, 2)])
def test_drain_ends_at_its_timeout_or_a_second_signal(tmp_path: Path, timeout_s: int, signals: int) -> None:
    log = tmp_path / "agent" / "agent.log"
    with running_cluster(tmp_path, 1) as cluster:
        cluster.start()
        with (
            isolated_agent(cluster, log.parent, RAFTOS_DRAIN_TIMEOUT_S=str(timeout_s)) as agent,
            cluster.client() as client,
        ):
            submit = ("task", "submit", "-o", "name", "--label", "node=agent", "--", "sh", "-c")
            task = cluster.cli(*submit, "echo started; sleep 600").stdout.strip()
            assert next(iter(client.tasks.logs(task, follow=True))).data == b"started\n"
            for _ in range(signals):
                agent.terminate()
                wait_until("the agent drains", lambda: "draining" in log.read_text())
            assert agent.wait(30) == 0
    assert "before the drain has finished" in log.read_text()


def test_joined_agent_waits_for_quorum(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3) as cluster:
        cluster.start()
        first, *others = cluster.members
        start = ("start", "--agent", "--join", first.endpoint, "--timeout", "2s", "--data-dir")
        assert cluster.cli(*start, str(tmp_path / "joined"), "--name", "late", "--prepare").exit_code == 0
        cluster.stop(*others)
        assert cluster.cli(*start, str(tmp_path / "new")).exit_code == 5
        log = tmp_path / "agent.log"
        with cluster.environment(), log.open("wb") as file:
            argv = [Path(sys.executable).with_name("raftos"), *start, tmp_path / "joined"]
            agent = subprocess.Popen(argv, stdout=file, stderr=file)
        try:
            wait_until("it runs or exits", lambda: "serving tasks" in log.read_text() or bool(agent.poll()))
            assert agent.poll() is None  # The member accepts its credential without a quorum.
            cluster.start(*others)
            with cluster.client(timeout_s=30) as client:
                wait_until("it registers", lambda: "late" in {node.name for node in client.machines.list()})
        finally:
            agent.terminate()
            agent.wait(30)
