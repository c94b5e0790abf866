"""A rejected membership change leaves the running members unaffected."""

from __future__ import annotations

import pytest

from tests.cluster.harness.daemons import Cluster
from tests.cluster.harness.growing import Growing

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120)]


@pytest.fixture
def growing(cluster: Cluster) -> Growing:
    """A cluster that has enabled the newest feature level; before that, every change is rejected."""
    cluster.settle()
    return Growing(cluster)


def test_rejoin_without_quorum_leaves_the_member_running(growing: Growing) -> None:
    growing.ok("kv", "put", "a", "1")
    _, second, third = growing.cluster.members
    growing.cluster.kill(second)
    growing.cluster.pause(third)
    rejected = growing.run("dev", "rejoin", "1", "--yes", "--timeout", "2")
    assert rejected.returncode == 5, rejected.stderr
    assert growing.cluster.dev.state(growing.member("n1")) == "running"
    growing.cluster.resume(third)
    growing.ok("dev", "restart", "1")
    assert growing.ok("kv", "get", "a") == "1\n"


def test_a_recovery_under_a_wrong_name_leaves_the_member_running(growing: Growing) -> None:
    """`dev recover` stops the member in order to inspect it, so it must restart it."""
    _, *others = growing.cluster.members
    growing.cluster.kill(*others)
    assert growing.run("dev", "recover", "1", "--yes", "prod").returncode == 2
    assert growing.cluster.dev.state(growing.member("n1")) == "running"


def test_dev_add_picks_an_unused_name(growing: Growing) -> None:
    """The name n4 is taken by a member that was added without `raftos dev`."""
    growing.ok("kv", "put", "a", "1")
    with growing.cluster.client(growing.member("n1")) as client:
        client.members.add(
            "ab" * 8, "n4", peer_address="127.0.0.1:1", endpoint="http://127.0.0.1:1", role="learner"
        )
    growing.ok("dev", "add")
    assert growing.roles()["n5"] == "follower"
    growing.ok("dev", "remove", "5", "--yes")
    assert "n5" not in growing.roles()
