"""A command that waits says so after a second, and does not wait for a cluster that does not run."""

from __future__ import annotations

import time

import pytest

from raftos.consensus.memory import MemoryCluster
from tests.unit.cli.conftest import Raftos


def test_a_cluster_that_does_not_run_is_found_out_in_a_second(raftos: Raftos, dead_context: str) -> None:
    """Every port refuses; --timeout says to wait nevertheless."""
    began_s = time.monotonic()
    refused = raftos("kv", "get", "a")
    assert time.monotonic() - began_s < 5
    assert (refused.exit_code, f"listening at {dead_context}" in refused.stderr) == (5, True)
    waited = raftos("kv", "get", "a", "--timeout", "1500ms")
    assert (waited.exit_code, "No member is running yet; retrying for" in waited.stderr) == (5, True)


@pytest.mark.parametrize("verb", [["put", "a", "1"], ["get", "a"]], ids=" ".join)
def test_without_a_leader_the_wait_is_explained(
    raftos: Raftos, cluster: list[str], agreement: MemoryCluster, verb: list[str]
) -> None:
    """While it goes on, and only then."""
    assert raftos("kv", "put", "a", "0").stderr == ""
    for name in ("n1", "n2"):
        agreement.cut(name)
    waited = raftos("kv", *verb, "--timeout", "2")
    assert waited.exit_code == 5
    assert "yet; retrying for 1 s more" in waited.stderr
