"""A member that lost its data must not restart under its old id, because its votes and log are gone."""

from __future__ import annotations

import shutil

import pytest

from tests.cluster.harness.daemons import Cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("lost", [["."], ["journal", "state"], ["journal"]], ids="+".join)
def test_member_that_lost_its_journal_does_not_start(cluster: Cluster, lost: list[str]) -> None:
    """Otherwise it could form a quorum with a member that never received an acknowledged write."""
    cluster.forgive("the journal of this member is missing")
    cluster.settle()
    leader, (forgetful, absent) = cluster.leader(), cluster.followers()
    cluster.kill(absent)
    with cluster.client(leader) as client:
        client.kv.put("precious", b"acknowledged")
    cluster.kill(leader, forgetful)
    for name in lost:
        shutil.rmtree(cluster.dev.home(forgetful).data / name)
    cluster.spawn(forgetful, absent)
    wait_until("it refuses to start", lambda: not cluster.is_running(forgetful))
    assert "raftos dev rejoin" in cluster.log(forgetful)
    cluster.spawn(leader)
    cluster.wait_ready(leader, absent)
    with cluster.client(absent) as client:
        assert client.kv.get("precious").value == b"acknowledged"
