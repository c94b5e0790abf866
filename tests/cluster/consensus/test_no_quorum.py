"""The behaviour of the surviving member when two of three are dead, and the recovery afterwards."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any

import pytest

from raftos.dev.cluster import Member
from raftos.errors import NoQuorum, OutcomeUnknown
from tests.cluster.harness.daemons import Cluster, running_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120)]

TIMEOUT_S = 0.8


@pytest.fixture(scope="module", params=["a follower is left", "the leader is left"])
def left(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[Cluster, Member]]:
    """A cluster with one living member, and that member."""
    with running_cluster(tmp_path_factory.mktemp("minority"), 3) as cluster:
        cluster.start()
        with cluster.client() as client:
            client.kv.put("kept", "1")
        cluster.settle()
        leader, [follower, other] = cluster.leader(), cluster.followers()
        survivor = leader if request.param == "the leader is left" else follower
        cluster.kill(other, follower if survivor is leader else leader)
        yield cluster, survivor


def test_write_fails_as_unavailable(left: tuple[Cluster, Member]) -> None:
    cluster, survivor = left
    with cluster.client(survivor, timeout_s=TIMEOUT_S) as client:
        for number in range(3):
            with pytest.raises((NoQuorum, OutcomeUnknown)):
                client.kv.put(f"refused/{number}", "1")


def test_deadline_of_a_removal_passes_before_the_request_timeout(left: tuple[Cluster, Member]) -> None:
    cluster, survivor = left
    with cluster.client(survivor, timeout_s=10) as client, pytest.raises(TimeoutError):
        client.members.remove("unknown", timeout_s=0.2)


def test_the_command_line_exits_with_5(left: tuple[Cluster, Member]) -> None:
    cluster, survivor = left
    for command in (["kv", "put", "a", "1"], ["kv", "get", "kept"], ["kv", "ls"], ["kv", "del", "kept"]):
        failed = cluster.cli(*command, "--timeout", str(TIMEOUT_S), "-o", "json")
        assert failed.exit_code == 5, failed.output
        assert failed.stdout == "", failed.output
        assert json.loads(failed.stderr)["error"]["code"] in {"no_quorum", "outcome_unknown"}
    assert cluster.cli("leader", "transfer", "--timeout", str(TIMEOUT_S)).exit_code == 5
    failed = cluster.cli("kv", "get", "kept", "--endpoint", survivor.endpoint, "--timeout", str(TIMEOUT_S))
    assert failed.exit_code == 5
    assert "stale" in failed.stderr


def test_stale_reads_still_work(left: tuple[Cluster, Member]) -> None:
    """The API reports the growing age of a stale read."""
    cluster, survivor = left
    assert cluster.cli("kv", "get", "kept", "--stale").stdout == "1\n"
    assert cluster.cli("kv", "ls", "--stale", "--keys-only").stdout == "kept\n"
    ages = []
    for _ in range(2):
        answer = cluster.request(survivor, "/v1/kv/get?key=kept&consistency=stale")
        assert answer.status == 200
        assert answer.json["value"] == "1"
        ages.append(int(answer.headers["raftos-age-ms"]))
        time.sleep(0.01)  # The next one has to be older.
    assert 0 < ages[0] < ages[1]


def test_api_errors_for_reads_and_writes(left: tuple[Cluster, Member]) -> None:
    """A read fails with `no_quorum`; a write may also have an unknown outcome. Both are retryable."""
    cluster, survivor = left
    short: dict[str, str | None] = {"Raftos-Timeout-Ms": "700"}
    read = cluster.request(survivor, "/v1/kv/get?key=kept", headers=short)
    assert read.status == 503
    assert read.error_code() == "no_quorum"
    write = cluster.request(survivor, "/v1/kv/put", b'{"key": "a", "value": "1"}', short)
    assert (write.status, write.error_code()) in {(503, "no_quorum"), (504, "outcome_unknown")}
    assert read.json["error"]["retryable"]
    assert write.json["error"]["retryable"]


def test_status_shows_unreachable_members_and_no_leader(left: tuple[Cluster, Member]) -> None:
    cluster, survivor = left
    status = json_of(cluster, "status")
    states = {node["name"]: node["state"] for node in status["nodes"]}
    assert states.pop(survivor.name) == "alive"
    assert len(states) == 2
    assert set(states.values()) <= {"unreachable", "down"}
    assert status["leader"] is None
    assert len(json_of(cluster, "node", "ls")["nodes"]) == 3
    assert cluster.cli("leader", "show", "--timeout", str(TIMEOUT_S)).exit_code == 5
    answer = cluster.request(survivor, "/readyz")
    assert answer.status == 503
    assert answer.error_code() == "not_ready"
    assert cluster.request(survivor, "/livez").status == 200


def json_of(cluster: Cluster, *command: str) -> Any:
    done = cluster.cli(*command, "-o", "json")
    assert done.exit_code == 0, done.stderr
    return json.loads(done.stdout)


def test_cluster_recovers_when_one_member_returns(left: tuple[Cluster, Member]) -> None:
    """A write whose outcome was unknown is applied at most once."""
    cluster, survivor = left
    first, second = [member for member in cluster.members if member is not survivor]
    cluster.start(first)
    with cluster.client() as client:
        assert client.kv.put("kept", "2").version == 2
        assert all(item.version == 1 for item in client.kv.list("refused/"))
    cluster.start(second)
    status = cluster.settle()
    assert status["leader"] is not None


def test_status_prints_json_when_all_members_are_down(left: tuple[Cluster, Member]) -> None:
    cluster, _ = left
    cluster.kill(*cluster.members)
    done = cluster.cli("status", "-o", "json", "--timeout", str(TIMEOUT_S))
    assert done.exit_code == 5
    assert [node["state"] for node in json.loads(done.stdout)["nodes"]] == ["unreachable"] * 3
    failed = cluster.cli("kv", "put", "a", "1", "-o", "json", "--timeout", str(TIMEOUT_S))
    assert failed.exit_code == 5
    assert json.loads(failed.stderr)["error"]["code"] == "unreachable"


def test_stale_age_includes_downtime(tmp_path):
    with running_cluster(tmp_path, 3) as cluster:
        cluster.start()
        cluster.settle()
        cluster.kill(*cluster.members)
        killed_s = time.monotonic()
        time.sleep(2)
        member = cluster.members[0]
        cluster.spawn(member)
        wait_until("the member answers", lambda: cluster.ask(member, "/livez") is not None)
        min_age_ms = (time.monotonic() - killed_s) * 1000 - 200
        answer = cluster.request(member, "/v1/kv/list?consistency=stale")
        assert int(answer.headers["raftos-age-ms"]) >= min_age_ms
