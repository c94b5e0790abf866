"""Membership changes during network partitions, checked for linearizability.

Each change is sent to any member, including partitioned ones, and is retried until it succeeds.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftos.errors import Unavailable
from tests.cluster.harness.changes import Guest, outgrow_journals
from tests.cluster.harness.daemons import EXPELLED
from tests.cluster.harness.faults import inject_all
from tests.network.namespaces import NetworkCluster, network_cluster
from tests.network.partitions import PARTITIONS, NetworkArena

pytestmark = [pytest.mark.nightly, pytest.mark.root, pytest.mark.timeout(300)]

MORE = 4


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[NetworkCluster]:
    """A three-member cluster at the newest feature level, and a spare host for a fourth member."""
    with network_cluster(tmp_path, 3, guests=1) as made:
        outgrow_journals(made)
        yield made


def test_membership_changes_under_random_partitions(hosts: NetworkCluster) -> None:
    """Every change eventually succeeds, and no acknowledged write is lost."""
    seed = 2
    inject_all(NetworkArena(hosts, seed, hosts), Guest(hosts, seed).changes(PARTITIONS), MORE)


def test_an_isolated_leader_is_removed_by_the_others(networked: NetworkCluster) -> None:
    """The isolated leader cannot commit a change. After healing it stops, without causing an election."""
    networked.settle()
    networked.forgive(EXPELLED)
    leader, others = networked.leader(), networked.followers()
    for follower in others:
        networked.cut(leader, follower)
    with networked.client(leader, timeout_s=1) as client, pytest.raises(Unavailable):
        client.members.remove(others[0].id, force=True)
    networked.members = others
    with networked.client(*others) as client:
        client.members.remove(leader.id, force=True)
        term = networked.status(networked.leader())["term"]
        assert networked.is_running(leader)
        networked.heal()
        networked.wait_expelled(leader)
        client.kv.put("a", "1")
        assert {each.name for each in client.members.show().items if each.role == "voter"} == {
            member.name for member in others
        }
    assert networked.settle()["term"] == term
