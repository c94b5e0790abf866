"""A DaemonSet agent's data directory stays on its node, and can outlive the cluster that it joined."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftos.config import AgentConfig, load_agent
from tests.cluster.harness.daemons import Cluster, running_cluster


def started(cluster: Cluster, folder: Path, monkeypatch: pytest.MonkeyPatch) -> AgentConfig:
    """Prepare an agent with a new token of `cluster`, and return the agent's configuration."""
    token = cluster.cli("token", "create", "--role", "agent").stdout.strip()
    endpoint = cluster.members[0].endpoint
    with monkeypatch.context() as patch:
        patch.setenv("RAFTOS_TOKEN", token)
        done = cluster.cli("start", "--agent", "--endpoint", endpoint, "--data-dir", str(folder), "--prepare")
    assert done.exit_code == 0, done.output
    known = load_agent(folder / "member.json")
    assert known is not None
    return known


@pytest.mark.nightly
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
