"""A member whose state differs from the others' is detected, and without repairs stops serving."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from raftos.dev.cluster import Member
from raftos.member.health.quarantine import FILE_NAME as VERDICT
from raftos.state.storage import FILE_NAME
from tests.cluster.harness.daemons import Cluster, running_cluster
from tests.cluster.harness.writers import Writers
from tests.unit.damaging import overwrite
from tests.waiting import wait_until

pytestmark = pytest.mark.nightly


@pytest.fixture(autouse=True)
def _no_repairs(monkeypatch):
    monkeypatch.setenv("RAFTOS_AUTO_REPAIR", "false")


def corrupt_state_hash(cluster: Cluster, member: Member) -> None:
    """Overwrite a stopped member's state hash, as if it had applied an entry differently."""
    db = sqlite3.connect(cluster.dev.home(member).data / "state" / FILE_NAME)
    db.execute("UPDATE machine SET state_hash = zeroblob(16)")
    db.commit()
    db.close()


def is_quarantined(cluster: Cluster, member: Member) -> bool:
    answer = cluster.ask(member, "/readyz")
    return answer is not None and answer.status == 503 and b"raftos dev rejoin" in answer.body


def alarms(cluster: Cluster, asked: Member) -> list[tuple[str, str | None]]:
    """Return a member's alarms as (alarm, node). `Cluster.status` would fail on the differing hashes."""
    found = cluster.request(asked, "/v1/status").json["alarms"]
    return [(alarm["alarm"], alarm.get("node")) for alarm in found]


def test_diverged_member_stops_serving_across_restarts(cluster: Cluster) -> None:
    """The other members keep serving, and raise a CORRUPT alarm that names it."""
    cluster.forgive("be trusted", "to different states")
    cluster.settle()
    corrupt = cluster.followers()[0]
    others = [member for member in cluster.members if member is not corrupt]
    expected = [("CORRUPT", corrupt.name)]
    cluster.stop(corrupt)
    corrupt_state_hash(cluster, corrupt)
    cluster.spawn(corrupt)
    for _ in range(2):
        wait_until("the corruption is detected", lambda: is_quarantined(cluster, corrupt))
        assert (cluster.dev.home(corrupt).data / VERDICT).exists()
        for path in ("/v1/kv/list", "/v1/kv/list?consistency=stale", "/v1/events?consistency=stale"):
            answer = cluster.request(corrupt, path)
            assert answer.status == 503 or b"not_ready" in answer.body, answer.body
        with cluster.client(*others) as client:
            client.kv.put("key", b"value")
        for asked in cluster.members:
            wait_until("CORRUPT is the only alarm", lambda asked=asked: alarms(cluster, asked) == expected)  # type: ignore[misc]
        cluster.kill(corrupt)
        cluster.spawn(corrupt)
    wait_until("it is out again", lambda: is_quarantined(cluster, corrupt))
    cluster.kill(next(member for member in others if member is cluster.leader()))
    assert cluster.dev.state(corrupt) == "running"
    wait_until("the remaining healthy member leads", lambda: any(cluster.leads(member) for member in others))


def change_value(cluster: Cluster, member: Member) -> None:
    with closing(sqlite3.connect(cluster.dev.home(member).data / "state" / FILE_NAME)) as db, db:
        db.execute("UPDATE kv SET value = CAST('9000' AS BLOB) WHERE key = 'balance'")


def test_changed_value_is_found_under_load(idle: Cluster) -> None:
    idle.forgive("be trusted", "to different states")
    for member in idle.members:
        idle.configure(member, scan_interval_ms=1000)
    idle.start()
    corrupt = idle.followers()[0]
    with idle.client() as client:
        client.kv.put("balance", b"1000")
    idle.settle()
    idle.stop(corrupt)
    change_value(idle, corrupt)
    with Writers(idle, 1) as writers:
        writers.progress(20)
        idle.spawn(corrupt)
        wait_until("it stops serving", lambda: is_quarantined(idle, corrupt))
        writers.progress(200)
    assert alarms(idle, idle.leader()) == [("CORRUPT", corrupt.name)]
    assert idle.cli("status", "--check").exit_code == 1


def test_lone_member_finds_a_changed_value_and_is_rebuilt(tmp_path: Path) -> None:
    """The repair follows the documentation of the CORRUPT alarm."""
    with running_cluster(tmp_path, 1) as cluster:
        [member] = cluster.members
        cluster.forgive("be trusted")
        cluster.configure(member, scan_interval_ms=1000)
        cluster.start()
        with cluster.client() as client:
            client.kv.put("balance", b"1000")
            cluster.stop(member)
            change_value(cluster, member)
            cluster.spawn(member)
            wait_until("it stops serving", lambda: is_quarantined(cluster, member))
            cluster.stop(member)
            data = cluster.dev.home(member).data
            (data / "state").rename(data / "state.damaged")
            (data / VERDICT).unlink()
            cluster.start()
            assert client.kv.get("balance").value == b"1000"


def test_damaged_page_is_corrupt_immediately_and_not_backed_up(cluster: Cluster) -> None:
    cluster.forgive("be trusted")
    corrupt = cluster.members[0]
    with cluster.client() as client:
        client.kv.put("key", b"value")
    cluster.settle()
    cluster.stop(corrupt)
    overwrite(cluster.dev.home(corrupt).data / "state" / FILE_NAME, "chat_markers")
    cluster.start(corrupt)
    assert cluster.request(corrupt, "/v1/snapshot").error_code() == "not_ready"
    assert is_quarantined(cluster, corrupt)
    assert alarms(cluster, cluster.members[1]) == [("CORRUPT", corrupt.name)]
