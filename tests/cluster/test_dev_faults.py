"""Crashes and partitions of real daemons, through `raftos.testing`."""

import pytest

from raftos.dev.cluster import DevCluster
from raftos.errors import InvalidInput, NotFound, Unavailable
from raftos.testing import Cluster
from tests.cluster.harness.dev_nodes import client_of, processes_in
from tests.waiting import wait_until


@pytest.mark.parametrize("tls", ["1", pytest.param("", marks=pytest.mark.nightly)])
@pytest.mark.slow
def test_partition_then_crash(tls, tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTOS_DEV_TLS", tls)
    with Cluster() as cluster:
        for groups in (["n9"], ["n1", ["n2", "n9"]], ["n1", ["n1", "n2"]], [cluster.members], [[]], [1]):
            with pytest.raises(InvalidInput):
                cluster.partition(*groups)
        old = cluster.leader()
        cluster.partition(old)
        with pytest.raises(Unavailable):
            client_of(cluster, old, timeout_s=1).kv.put("minority", "1")
        assert cluster.leader() != old
        client = client_of(cluster, cluster.leader(), timeout_s=60)
        client.kv.put("majority", "1")
        minority = client_of(cluster, old, timeout_s=60)
        with pytest.raises(NotFound):
            minority.kv.get("majority", stale=True)
        cluster.heal()
        assert minority.kv.get("majority").value == b"1"

        script = (
            f"cd {tmp_path}; [ -e node ] && exit; trap 'touch warned' TERM HUP; (setsid sleep 600 &); "
            "echo $RAFTOS_TASK_NODE >draft; mv draft node; sleep 600; touch warned"
        )
        client = cluster.client(timeout_s=60)
        client.tasks.submit(["sh", "-c", script])
        wait_until("the task runs", (tmp_path / "node").exists, 60)
        node = (tmp_path / "node").read_text().strip()
        folder = cluster.log_file(node).parent
        assert len(processes_in(folder)) >= 5
        assert cluster.crash(node) == node
        assert processes_in(folder) + processes_in(tmp_path) == []
        assert not (tmp_path / "warned").exists()
    assert processes_in(folder.parent) == []


@pytest.mark.slow
def test_start_with_tls_logs_no_rejected_connection(monkeypatch):
    monkeypatch.setenv("RAFTOS_DEV_TLS", "1")
    monkeypatch.setattr("raftos.dev.startup.PROBE_TIMEOUT_S", 0.001)  # As on a host that is very busy.
    with Cluster(1) as cluster:
        assert '"event": "refused"' not in cluster.log_file("n1").read_text()


def test_daemon_is_recognized_after_a_clock_step():
    with Cluster(1) as cluster:
        dev = DevCluster.open(cluster.log_file("n1").parents[1])
        [member] = dev.members
        member.started_s -= 30  # A step of the clock shifts the start time of every process.
        assert dev.state(member) == "running"
