"""Real daemons whose syncs are slow: no election, no lost task, and no sync on the event loop.

A preloaded library delays the syncs. strace would stop the members at every system call, which on a busy host
delays heartbeats for longer than a lease.
"""

import os
import shutil
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cluster.harness.shim import shimmed_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]


@pytest.fixture
def fresh(tmp_path):
    with shimmed_cluster(tmp_path) as cluster:
        cluster.start()
        cluster.wait_registered()
        yield cluster


@contextmanager
def delayed_syncs(cluster, members, delay_ms):
    for member in members:
        cluster.of(member).delay_syncs(delay_ms)
    yield
    for member in members:
        cluster.of(member).heal()


@contextmanager
def syncing_only_on_threads(cluster, trace):
    """Assert that the members' main threads make no sync during the block."""
    pids = [str(cluster.dev.process(member).pid) for member in cluster.members]
    options = ["-fqqy", f"-o{trace}", "-etrace=fsync,fdatasync"]
    command = ["strace", *options, *(f"-p{pid}" for pid in pids)]
    # Every system call of the members waits for strace, and Linux shares the CPU between sessions.
    with subprocess.Popen(command, start_new_session=True) as tracer:
        try:
            statuses = [Path(f"/proc/{pid}/status") for pid in pids]
            wait_until("strace", lambda: all("TracerPid:\t0" not in each.read_text() for each in statuses))
            yield
        finally:
            tracer.terminate()
    syncs = [line for line in trace.read_text().splitlines() if "sync(" in line]
    assert syncs
    assert [line for line in syncs if line.split()[0] in pids] == []


@pytest.mark.parametrize("delay_ms", [700, 2000])
def test_equally_slow_disks_keep_the_leader_and_the_tasks(fresh, tmp_path, delay_ms):
    starts = tmp_path / "starts"
    starts.touch()
    with fresh.client(timeout_s=60) as client:
        client.tasks.submit(["sh", "-c", f"echo $$ >> {starts}; exec sleep 600"], count=3, needs={"cpu": 10})
        wait_until("the tasks run", lambda: len(starts.read_text().split()) == 3)
        term = client.status().term
        with delayed_syncs(fresh, fresh.members, delay_ms):
            for _ in range(2):
                client.kv.put("a", "1")
                result = fresh.cli("task", "submit", "--wait", "--cpu", "0.01", "--", "true")
                assert result.exit_code == 0, result.output
            assert "SLOW_DISK" in fresh.cli("doctor").output
        assert client.status().term == term
        assert [Path(f"/proc/{pid}").exists() for pid in starts.read_text().split()] == [True] * 3


def test_leader_crash_restarts_no_task_on_the_other_members(fresh, tmp_path):
    starts = tmp_path / "starts"
    starts.touch()
    old = fresh.leader()
    survivors = fresh.followers()
    with fresh.client(*survivors, timeout_s=60) as client:
        for member in survivors:
            command = ["sh", "-c", f"echo $$ >> {starts}; exec sleep 600"]
            client.tasks.submit(command, count=2, needs={"cpu": 10}, where={"node": member.name})
        wait_until("the tasks run", lambda: len(starts.read_text().split()) == 4)
        with delayed_syncs(fresh, fresh.members, 600):
            client.kv.put("a", "1")
            fresh.pause(old)  # As after a power cut, its connections stay open.
            for _ in range(5):  # These outlast the old leases.
                client.kv.put("a", "2")
        assert [Path(f"/proc/{pid}").exists() for pid in starts.read_text().split()] == [True] * 4


def test_slow_leader_is_replaced(fresh):
    old = fresh.leader()
    with fresh.client() as client, delayed_syncs(fresh, [old], 300):
        term = client.status().term
        wait_until("the transfer", lambda: client.kv.put("a", "1") and not fresh.leads(old))
        client.kv.put("a", "2")
        status = client.status()
        assert status.term == term + 1
        assert ("SLOW_DISK", old.name) in [(alarm.alarm, alarm.node) for alarm in status.alarms]


@pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")
def test_members_sync_only_on_threads(fresh, tmp_path):
    with fresh.client(timeout_s=60) as client, syncing_only_on_threads(fresh, tmp_path / "trace"):
        for number in range(150):
            client.kv.put(f"k{number % 20}", os.urandom(1_000_000))
        for size_bytes in (100, 5_000_000):
            client.files.put(f"/{size_bytes}", os.urandom(size_bytes))
        wait_until("log compaction", lambda: "trimmed the log" in fresh.log(fresh.leader()))
        assert fresh.cli("task", "submit", "--wait", "--cpu", "0.01", "--", "true").exit_code == 0
        successor = next(each for each in fresh.members if not fresh.leads(each))
        wait_until("the transfer", lambda: fresh.cli("leader", "transfer", successor.name).exit_code == 0, 90)
