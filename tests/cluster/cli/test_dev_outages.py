"""Crashes and partitions with agents, tasks, restarts, the CLI, pytest and an older cluster."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from raftos.errors import NotFound
from raftos.testing import Cluster
from tests.cluster.harness.dev_nodes import client_of, processes_in
from tests.compat.releases import CURRENT, PREVIOUS, build
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(300)
CALLER = """
import json, os, pathlib, socket, ssl, sys, time

def connect(url):
    plain = socket.create_connection(("127.0.0.1", url.rpartition(":")[2]), 2)
    return ssl._create_unverified_context().wrap_socket(plain) if url.startswith("https") else plain

def call(url, connection=None):
    try:
        connection = connection or connect(url)
        connection.sendall(b"GET /livez HTTP/1.1\\r\\nHost: localhost\\r\\n\\r\\n")
        return connection.recv(4096)[9:12].decode()
    except OSError as error:
        return type(error).__name__

def report(name, results):
    pathlib.Path("draft").write_text(json.dumps(results))
    os.rename("draft", name)
    while os.path.exists(name):
        time.sleep(0.05)

near, far = sys.argv[1:]
kept = connect(far)
report("before", [call(far, kept)])
report("during", [call(near), call(far), call(far, kept)])
report("after", [call(far), kept.recv(4096)[9:12].decode()])
"""


def raftos(*words, code=0):
    done = CURRENT.run("raftos", *words, home=os.environ["RAFTOS_HOME"], check=False)
    assert done.returncode == code, done.stderr
    return (done.stderr if code else done.stdout).decode()


@pytest.mark.parametrize("tls", ["", "1"])
def test_task_reaches_only_its_side_and_gets_no_reset(tls, tmp_path, monkeypatch):
    def results(name):
        wait_until(name, (tmp_path / name).exists, 60)
        return json.loads((tmp_path / name).read_text())

    monkeypatch.setenv("RAFTOS_DEV_TLS", tls)
    with Cluster(agents=1) as cluster:
        argv = [sys.executable, "-c", CALLER, *cluster.endpoints[:2]]
        cluster.client().tasks.submit(argv, where={"node": "n4"}, cwd=tmp_path, lost_after_s=120)
        assert results("before") == ["200"]
        cluster.partition(["n1", "n4"])
        (tmp_path / "before").unlink()
        assert results("during") == ["200", "TimeoutError", "TimeoutError"]
        cluster.heal()
        (tmp_path / "during").unlink()
        assert results("after") == ["200", "200"]


def test_lease_renewer_of_a_partitioned_agent_is_not_answered(tmp_path):
    with Cluster(1, agents=1) as cluster:
        client = cluster.client(timeout_s=60)
        argv = ["sh", "-c", "touch running; sleep 600"]
        task = client.tasks.submit(argv, where={"node": "n2"}, cwd=tmp_path, losses=0)
        wait_until("the task runs", (tmp_path / "running").exists, 60)
        cluster.partition("n2")
        cluster.kill("n2")
        side_processes = processes_in(cluster.log_file("n2").parent)
        (renewer,) = (each for each in side_processes if "raftos.agent.lease_renewer" in each.cmdline())
        # An answered renewer reuses its connection.
        wait_until("its requests pile up", lambda: len(renewer.net_connections()) >= 3, 30)
        assert client.tasks.wait(task.id, timeout_s=60).state == "failed"


def test_crash_ends_a_service_after_its_daemon_was_killed(tmp_path):
    def is_listening():
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", int(port.read_text()))) == 0

    with Cluster(1, agents=1) as cluster:
        port = tmp_path / "port"
        script = (
            f"cd {tmp_path}; echo $PORT >p; mv p port; {sys.executable} -m http.server -b 127.0.0.1 $PORT"
        )
        raftos("service", "run", "web", "--port", "http", "--node", "n2", "--", "sh", "-c", script)
        wait_until("it serves", lambda: port.exists() and is_listening(), 60)
        cluster.kill("n2")
        assert is_listening()
        cluster.crash("n2")
        assert not is_listening()
        assert processes_in(cluster.log_file("n2").parent) == []
        cluster.restart("n2")
        wait_until("it serves again", is_listening, 60)


def test_partition_holds_for_paused_restarted_and_added_nodes():
    with Cluster() as cluster:
        cluster.pause("n1")
        cluster.partition("n1")
        client_of(cluster, "n2", timeout_s=60).kv.put("k", "v")
        cluster.resume("n1")
        cluster.crash("n3")
        cluster.restart("n3")
        cluster.restart("n1")
        raftos("dev", "add")
        raftos("leader", "transfer", "n4", "--endpoint", "n4")
        assert raftos("dev", "status").endswith("partition: n1 | n2, n3, n4\n")
        isolated = client_of(cluster, "n1", timeout_s=60)
        with pytest.raises(NotFound):
            isolated.kv.get("k", stale=True)
        cluster.heal()
        assert isolated.kv.get("k").value == b"v"
        assert re.search(r"(?m)^n2 .* new leader +leader=n4", raftos("dev", "logs", "--lines", "500"))


def test_commands_on_a_cluster_of_the_previous_release(tmp_path, monkeypatch):
    def status():
        return json.loads(raftos("dev", "status", "-o", "json"))

    home = tmp_path / "home"
    monkeypatch.setenv("RAFTOS_HOME", str(home))
    build(PREVIOUS, tmp_path / "old").cli("dev", "start", "--detach", home=home)
    try:
        for number in "123":
            raftos("dev", "restart", number)
        for groups in (["9"], ["1,x"], [""], ["1", "2,n1"], ["1,2,3"], ["leader", "1,2,3"]):
            raftos("dev", "partition", *groups, code=2)
        raftos("dev", "crash", "9", code=2)
        raftos("kv", "get", "k", "--endpoint", "n9", code=2)
        assert status()["partitions"] == []

        raftos("dev", "partition", "leader")
        [([old], [other, _])] = status()["partitions"]
        raftos("kv", "put", "k", "v", "--endpoint", other)
        raftos("kv", "put", "k", "v", "--endpoint", old, "--timeout", "1s", code=5)
        assert "dev heal" in raftos("dev", "chaos", code=4)
        assert json.loads(raftos("dev", "crash", "leader", "-o", "json"))["name"] != old
        raftos("dev", "kill", "leader", "--timeout", "1s", code=5)
        raftos("dev", "stop")
        assert processes_in(home) == []
        assert status()["partitions"] == []
        raftos("dev", "partition", "1", code=4)

        raftos("dev", "start", "--detach")
        raftos("dev", "add", "--agent")
        for fault in ("crash", "partition"):
            report = json.loads(raftos("dev", "chaos", "--fault", fault, "--duration", "3s", "-o", "json"))
            assert [each["fault"] for each in report["faults"]] == [fault]
        raftos("dev", "kill", "leader")
        raftos("dev", "partition", "4")
    finally:
        raftos("dev", "stop", "--purge")
    assert not (home / "dev/data").exists()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_interrupted_pytest_leaves_nothing(number, tmp_path):
    (tmp_path / "test_it.py").write_text(f"""
import os, pathlib, signal, time
def test_it(raftos_cluster):
    pathlib.Path("home").write_text(os.environ["RAFTOS_HOME"])
    raftos_cluster.client().tasks.submit(["sh", "-c", "touch up; sleep 600"], where={{"node": "n1"}}, cwd=".")
    while not os.path.exists("up"):
        time.sleep(0.1)
    raftos_cluster.partition("n1")
    raftos_cluster.crash("n2")
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.raise_signal({number})
""")
    done = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, check=False)
    assert done.returncode in {pytest.ExitCode.INTERRUPTED, -signal.SIGKILL}
    home = Path((tmp_path / "home").read_text())
    wait_until("it is gone", lambda: not home.exists() and not processes_in(tmp_path), 60)
    assert [each for each in psutil.process_iter(["cmdline"]) if str(home) in str(each.info)] == []


def test_failure_report_has_only_the_tests_own_cluster(tmp_path):
    (tmp_path / "test_it.py").write_text("""
from raftos.testing import Cluster
def test_with_cluster():
    with Cluster(1) as cluster:
        cluster.pause("leader")
        cluster.crash("n1")
        assert False
def test_without():
    assert False
""")
    done = subprocess.run(
        [sys.executable, "-m", "pytest"], cwd=tmp_path, check=False, capture_output=True, text=True
    )
    assert done.stdout.count("raftos faults") == 1
    assert re.search(r"(?s) pause n1\n\S+ crash n1\n.*log of n1 \(dead\).*new leader +leader=n1", done.stdout)
