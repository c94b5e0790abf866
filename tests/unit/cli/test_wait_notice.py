"""Tests of the notice and the early failure when a command waits for an unavailable cluster."""

from __future__ import annotations

import pytest

from raftos.consensus.memory import MemoryCluster
from tests.unit.cli.conftest import Raftos


def test_stopped_cluster_fails_fast_unless_a_timeout_is_given(raftos: Raftos, dead_context: str) -> None:
    refused = raftos("kv", "get", "a")
    assert refused.exit_code == 5
    assert f"listening at {dead_context}" in refused.stderr
    assert "retrying" not in refused.stderr
    waited = raftos("kv", "get", "a", "--timeout", "1500ms")
    assert waited.exit_code == 5
    assert "No member is running yet; retrying for" in waited.stderr


@pytest.mark.parametrize("verb", [["put", "a", "1"], ["get", "a"]], ids=" ".join)
def test_notice_is_printed_only_while_waiting_for_a_leader(
    raftos: Raftos, cluster: list[str], memory_cluster: MemoryCluster, verb: list[str]
) -> None:
    assert raftos("kv", "put", "a", "0").stderr == ""
    for name in ("n1", "n2"):
        memory_cluster.cut(name)
    waited = raftos("kv", *verb, "--timeout", "2")
    assert waited.exit_code == 5
    assert "yet; retrying for 1 s more" in waited.stderr
