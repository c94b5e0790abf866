"""Quotas on real daemons, including across a leader change."""

from __future__ import annotations

import json

import pytest
from click.testing import Result

from tests.cluster.harness.daemons import Cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120)]

HALF = b"v" * (512 * 1024)


def put(cluster: Cluster, key: str, value: bytes = b"x") -> Result:
    return cluster.cli("kv", "put", key, "-", "-o", "json", stdin=value)


def assert_full(cluster: Cluster) -> None:
    """Assert that writes fail with `no_space`, while reads and status still work."""
    rejected = put(cluster, "more")
    assert rejected.exit_code == 1
    assert rejected.stdout == ""
    assert json.loads(rejected.stderr)["error"]["code"] == "no_space"
    assert cluster.cli("kv", "txn", "--put", "more=1").exit_code == 1
    assert cluster.cli("kv", "get", "b", "--raw").stdout_bytes == HALF
    assert "b" in cluster.cli("kv", "ls", "--keys-only").stdout.splitlines()
    status = cluster.cli("status")
    assert status.exit_code == 0
    assert "NOSPACE" in status.stderr
    assert "raftos quota ls" in status.stderr


def test_full_state_allows_reads_and_deletes_then_writes_again(cluster: Cluster) -> None:
    """The quota is enforced in the same way after the leader is killed."""
    assert cluster.cli("quota", "set", "state.bytes", "1MiB").exit_code == 0
    for key in "ab":
        assert put(cluster, key, HALF).exit_code == 0
    assert_full(cluster)
    used = json.loads(cluster.cli("quota", "ls", "-o", "json").stdout)["items"]
    quota = next(item for item in used if item["name"] == "state.bytes")
    assert quota["value"] > quota["most"] == 1024 * 1024

    leader = cluster.leader()
    cluster.kill(leader)
    alive = [member for member in cluster.members if member is not leader]
    wait_until("a new leader is elected", lambda: put(cluster, "more").exit_code == 1)
    assert_full(cluster)
    for member in alive:
        raised = {alarm["alarm"] for alarm in cluster.status(member)["alarms"]}
        assert raised - {"DOWN"} == {"NOSPACE", "NO_SPARE"}
        assert cluster.is_ready(member), "reads and deletes are served"

    assert cluster.cli("kv", "del", "a").exit_code == 0
    assert put(cluster, "more").exit_code == 0
    cluster.start(leader)
    assert cluster.settle()["alarms"] == []
    for member in cluster.members:
        answer = cluster.request(member, "/v1/quota/list?consistency=stale")
        assert answer.json["items"] == json.loads(cluster.cli("quota", "ls", "-o", "json").stdout)["items"]


def test_invalid_quotas_are_rejected_and_zero_is_enforced(cluster: Cluster) -> None:
    unknown = cluster.cli("quota", "set", "kv.nothing", "5")
    assert unknown.exit_code == 3
    assert "kv.keys" in unknown.stderr
    assert cluster.cli("quota", "set", "state.bytes", "1KiB").exit_code == 2
    assert cluster.cli("quota", "set", "kv.keys", "0", "--force").exit_code == 0
    rejected = put(cluster, "a")
    assert rejected.exit_code == 1
    assert json.loads(rejected.stderr)["error"]["code"] == "limit_reached"
