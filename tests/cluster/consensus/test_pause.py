"""Members that are paused with SIGSTOP, and resume with outdated state.

A resumed leader still believes that it leads, and clients are connected to it. It must not serve a stale read
or acknowledge an uncommitted write. Those tests use raw HTTP, so that they see its first response without any
client retries.
"""

from __future__ import annotations

import json

import pytest

from tests.cluster.harness.daemons import Cluster
from tests.cluster.harness.writers import Writers, moment

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120)]

SEEDS = range(1, 6)
WRITES = 40
READS = 40


@pytest.fixture
def cluster(any_cluster: Cluster) -> Cluster:
    return any_cluster


@pytest.mark.parametrize("seed", SEEDS)
def test_a_paused_leader_is_replaced(cluster: Cluster, seed: int) -> None:
    with Writers(cluster, seed) as writers:
        writers.progress(WRITES)
        moment(seed)
        paused = cluster.leader()
        cluster.pause(paused)
        writers.progress(WRITES)
        cluster.resume(paused)
        writers.progress(WRITES)
    writers.check()
    assert cluster.leader() is not paused


@pytest.mark.parametrize("seed", SEEDS)
def test_paused_follower_does_not_disturb_the_leader(cluster: Cluster, seed: int) -> None:
    with Writers(cluster, seed) as writers:
        writers.progress(WRITES)
        leader = cluster.leader()
        term = cluster.status(leader)["term"]
        paused = moment(seed).choice(cluster.followers())
        cluster.pause(paused)
        writers.progress(WRITES)
        cluster.resume(paused)
        writers.progress(WRITES)
    writers.check()
    assert cluster.leader() is leader
    assert cluster.status(leader)["term"] == term


def skip_with_tls(cluster: Cluster) -> None:
    if cluster.members[0].tls:
        pytest.skip("a paused member completes no TLS handshake, so no request can be queued")


def test_resumed_leader_serves_no_stale_read(cluster: Cluster) -> None:
    """Reads queued in its socket must see the writes that were acknowledged during the pause."""
    skip_with_tls(cluster)
    for _ in range(3):
        paused = cluster.leader()
        with cluster.client(*(member for member in cluster.members if member is not paused)) as elsewhere:
            elsewhere.kv.put("told", "before")
            cluster.pause(paused)
            newest = elsewhere.kv.put("told", "meanwhile").version
            reads = [cluster.send(paused, "/v1/kv/get?key=told") for _ in range(READS)]
            cluster.resume(paused)
            answers = [cluster.receive(read) for read in reads]
        versions = [answer.json["version"] for answer in answers if answer.status == 200]
        error_codes = {answer.error_code() for answer in answers if answer.status != 200}
        assert min(versions) >= newest, "a stale read through the deposed leader"
        assert error_codes <= {"no_quorum", "not_ready"}
    cluster.settle()


def test_write_queued_at_paused_leader_reports_its_true_outcome(cluster: Cluster) -> None:
    """An acknowledged write is applied and a rejected one is not. The new leader's write survives."""
    skip_with_tls(cluster)
    paused = cluster.leader()
    body = json.dumps({"key": "late", "value": "from the past", "expect_version": 0}).encode()
    with cluster.client(*(member for member in cluster.members if member is not paused)) as elsewhere:
        cluster.pause(paused)
        late = cluster.send(paused, "/v1/kv/put", body)
        elsewhere.kv.put("meanwhile", "1")
        cluster.resume(paused)
        answer = cluster.receive(late)
        keys = {item.key for item in elsewhere.kv.list()}
    outcome = "acknowledged" if answer.status == 200 else answer.error_code()
    assert (outcome, "late" in keys) in {
        ("acknowledged", True),
        ("no_quorum", False),
        ("outcome_unknown", True),
        ("outcome_unknown", False),
    }
    assert "meanwhile" in keys
    cluster.settle()
