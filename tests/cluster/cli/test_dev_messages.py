"""What the commands do and print around the faults of a local cluster."""

import os
import pty
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from raftos.dev import startup
from raftos.dev.place import DEFAULT, Place
from raftos.testing import Cluster
from tests.cluster.harness.disks import mounted
from tests.compat.releases import CURRENT
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(300)
RAFTOS = CURRENT.bin / "raftos"


def cli(line):
    return subprocess.run([RAFTOS, *line.split()], capture_output=True, text=True, check=False, timeout=120)


def on_terminal(line):
    reader, writer = pty.openpty()
    output = b""
    with subprocess.Popen([RAFTOS, *line.split()], stdout=writer) as command, suppress(OSError):
        os.close(writer)
        while piece := os.read(reader, 4096):
            output += piece
    os.close(reader)
    assert command.returncode == 0
    return output.decode()


def state_of(name):
    dev = Place(DEFAULT).current()
    return dev.state(dev.named(name))


def test_stop_lets_a_stopping_job_store_its_checkpoint(tmp_path):
    script = tmp_path / "job.sh"
    script.write_text(
        f"""
        cp $RAFTOS_CHECKPOINT/state $RAFTOS_RESULT && exit
        trap 'sleep 3; echo 7 > $RAFTOS_CHECKPOINT/state; raftos-checkpoint; exit 1' TERM
        touch {tmp_path}/ready; sleep 200 & wait
        """
    )
    with Cluster(1) as cluster:
        client = cluster.client(timeout_s=60)
        job = client.jobs.submit(script, stop_timeout_s=60).id
        wait_until("the job runs", (tmp_path / "ready").exists, 60)
        client.tasks.cancel(job)
        assert "jobs that are stopping on n1" in cli("dev stop").stderr
        assert cli("dev start --detach").returncode == 0
        client.tasks.wait(job)
        client.tasks.retry(job)
        assert client.tasks.wait(job, timeout_s=60).result == 7


def test_stop_lets_a_running_job_store_its_checkpoint(tmp_path):
    script = tmp_path / "job.sh"
    script.write_text(
        f"""
        echo $RAFTOS_TASK_ATTEMPT >> {tmp_path}/attempts
        cp $RAFTOS_CHECKPOINT/state $RAFTOS_RESULT && exit
        [ $RAFTOS_TASK_ATTEMPT = 1 ] || exit
        trap 'echo 7 > $RAFTOS_CHECKPOINT/state; raftos-checkpoint; exit 1' TERM
        touch {tmp_path}/ready; sleep 200 & wait
        """
    )
    with Cluster(1) as cluster:
        client = cluster.client(timeout_s=60)
        job = client.jobs.submit(script).id
        wait_until("the job runs", (tmp_path / "ready").exists, 60)
        assert cli("dev stop").returncode == 0
        assert (tmp_path / "attempts").read_text() == "1\n"
        assert cli("dev start --detach").returncode == 0
        assert client.tasks.wait(job, timeout_s=60).result == 7


def test_stop_does_not_fail_a_task_that_uses_a_job(tmp_path):
    script = tmp_path / "job.sh"
    script.write_text(
        f"""
        [ $RAFTOS_TASK_ATTEMPT = 1 ] || exit 0
        trap 'sleep 1; rm {tmp_path}/serving; sleep 2; exit 1' TERM
        touch {tmp_path}/serving; sleep 200 & wait
        """
    )
    user = f"""
        [ $RAFTOS_TASK_ATTEMPT = 1 ] || exit 0
        touch {tmp_path}/ready
        while [ -e {tmp_path}/serving ]; do sleep 0.1; done
        exit 1
        """
    with Cluster(1) as cluster:
        client = cluster.client(timeout_s=60)
        client.jobs.submit(script, cpu=0.1)
        wait_until("the job runs", (tmp_path / "serving").exists, 60)
        task = client.tasks.submit(["sh", "-c", user], cpu=0.1).id
        wait_until("the task runs", (tmp_path / "ready").exists, 60)
        assert cli("dev stop").returncode == 0
        assert cli("dev start --detach").returncode == 0
        assert client.tasks.wait(task, timeout_s=60).state == "succeeded"


def test_former_leader_is_resumed_or_named(caplog):
    with Cluster() as cluster:
        paused = cluster.pause("leader")
        assert cluster.leader() != paused
        cluster.resume("leader")
        assert state_of(paused) == "running"

        killed = cluster.kill("leader")
        assert state_of(killed) == "dead"
        cluster.restart("leader")
        assert f"{killed} stays dead" in caplog.text
        restarted = cli("dev restart leader --timeout 60")
        assert restarted.returncode == 0
        assert f"{killed} stays dead" in restarted.stderr


@pytest.mark.parametrize("lost", [["n1", "n2"], ["n1", "n2", "n3"]])
def test_lock_keeps_trying_until_the_cluster_is_up(lost):
    with Cluster() as cluster, ThreadPoolExecutor() as threads:
        for name in lost:
            cluster.crash(name)
        running = threads.submit(cli, "lock acquire a --keep-trying --timeout 1 -- echo held")
        taking = threads.submit(cli, "lock acquire b --keep-trying --wait 2m --ttl 5m")
        lock = cluster.client(timeout_s=1).lock("c", wait_s=120, keep_trying=True)
        entering = threads.submit(lock.acquire)
        assert cli("lock acquire d --keep-trying --wait 3s --timeout 1 -- true").returncode == 125
        assert cli("lock acquire e --wait 5m --timeout 1 -- true").returncode == 125
        for name in lost:
            cluster.restart(name)
        assert running.result().stdout == "held\n"
        assert taking.result().returncode == 0
        assert entering.result().token
        contended = cli("lock acquire b --keep-trying --wait 1s")
        assert contended.returncode == 4
        assert cli("lock acquire f --keep-trying --once-per 1h -- true").returncode == 2


def test_terminal_shows_events_without_placement():
    with Cluster() as cluster:
        client = cluster.client(timeout_s=60)
        client.files.put("/large", os.urandom(1 << 20))
        for number in range(30):
            client.kv.put(f"key-{number}", "1")
        cli("dev add --timeout 60").check_returncode()
        wait_until("replicas move", lambda: "files.placed" in cli("events").stdout, 60)
        shown = on_terminal("events")
        assert "files.placed" not in shown
        assert "key-29" in shown
        assert len({line.split()[0] for line in shown.splitlines()}) == 20
        assert "files.placed" in on_terminal("events --topic files")
        assert "files.placed" in on_terminal("events -o json")


def test_imports_are_not_reported_as_data(monkeypatch):
    monkeypatch.setattr("raftos.dev.deadline.SAMPLE_S", 0)
    with Cluster(1):
        dev = Place(DEFAULT).current()
        phases = []
        startup.restart(dev, dev.named("n1"), 60, phases.append)
        dev.kill(dev.members)
        assert {str(each) for each in phases} == {"n1 is starting"}


@pytest.mark.root
def test_member_without_space_for_a_snapshot_makes_no_progress():
    with Cluster() as cluster:
        cluster.crash("n3")
        client = cluster.client(timeout_s=60)
        dev = Place(DEFAULT).current()
        member = dev.named("n3")
        assert list(startup.working_for(dev, member)) == [member]
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("RAFTOS_SNAPSHOT_LOG_BYTES", str(1 << 20))
            cluster.restart("n1")
            cluster.restart("n2")
        for _ in range(200):
            client.kv.put("large", os.urandom(1_000_000))
        with mounted(dev.home(member).data / "snapshots", "size=64k"):
            dev = Place(DEFAULT).current()
            member = dev.named("n3")
            dev.spawn(member)
            wait_until("n3 reports its disk", lambda: any(each.trouble for each in client.status().nodes), 60)
            assert not startup.is_ready(dev, member)
            wait_until("its retries do not count", lambda: not list(startup.working_for(dev, member)))
            dev.kill([member])
