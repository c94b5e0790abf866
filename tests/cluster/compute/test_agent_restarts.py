"""Real agents that restart, pause, stop with their container, or are copied."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from raftos.agent.teardown import stop_tasks
from raftos.levels import VERSION
from tests.cluster.compute.agent_nodes import AS_ROOT, Node, kill
from tests.cluster.harness.agents import needs_root, new_token
from tests.cluster.harness.daemons import running_cluster
from tests.compat.releases import CURRENT, PREVIOUS, build
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240), needs_root]

CONTAINER = ("unshare", "--pid", "--fork", "--mount-proc", "--kill-child")
UNTIL_GO = "until [ -e go ]; do sleep 0.05; done"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("cluster"), 3) as made:
        made.start()
        made.wait_registered()
        yield made


@pytest.fixture
def node(cluster, tmp_path):
    with ExitStack() as stack:
        yield Node(cluster, tmp_path, stack)


def test_task_that_ends_during_a_restart_runs_once(node):
    daemon, task = node.start(), node.submit(UNTIL_GO)
    node.wait_for("runs")
    kill(daemon)
    (node.folder / "go").touch()
    time.sleep(6.5)
    node.start()
    node.check_ran_once(task)


def test_first_task_survives_a_restart_although_the_renewer_starts_slowly(node):
    daemon, task = node.start(), node.submit(UNTIL_GO)
    own, renewers = str(node.folder / "original/data/agent"), []

    def find_renewer():
        for each in psutil.process_iter(["cmdline", "cwd"], ad_value=""):
            if each.info["cwd"] == own and "raftos.agent.lease_renewer" in each.info["cmdline"]:
                renewers.append(each)
                return True
        return False

    wait_until("the renewer starts", find_renewer)
    renewers[0].suspend()
    with subprocess.Popen(["sh", "-c", f"sleep 5; kill -CONT {renewers[0].pid}"]):
        node.wait_for("runs")
        kill(daemon)
        time.sleep(5)
    node.start()
    node.check_ran_once(task)


def test_task_survives_an_upgrade_a_restart_and_a_downgrade(node):
    """Its supervisor and lease renewer stay those of the previous release."""

    def wait_for_version(is_current):
        wait_until(
            "it is back", lambda: (node.client.machines.show(node.name).version == VERSION) == is_current
        )

    old = build(PREVIOUS, node.folder / "old")
    daemon, task = node.start(release=old), node.submit(UNTIL_GO)
    node.wait_for("runs")
    time.sleep(5)  # The old lease renewer starts late.
    kill(daemon)
    daemon = node.start()
    wait_for_version(is_current=True)
    kill(daemon)
    time.sleep(5)
    node.start(release=old)
    wait_for_version(is_current=False)
    node.check_ran_once(task, node.submit("true"))


def test_pause_is_shown_and_logged(cluster, node):
    daemon, task = node.start(), node.submit(UNTIL_GO, on_disconnect="pause", lost_after_s=20)
    node.wait_for("runs")
    daemon.send_signal(signal.SIGSTOP)
    resume_s = time.monotonic() + 16.5
    wait_until("it is shown", lambda: "may be paused" in cluster.cli("task", "show", task).stdout)
    time.sleep(max(0, resume_s - time.monotonic()))
    daemon.send_signal(signal.SIGCONT)
    node.wait_for("original.log", "paused_s")
    node.check_ran_once(task)
    assert "it was paused for" in cluster.cli("task", "show", task).stdout


@pytest.mark.parametrize(("init", "drain_s", "save_s"), [((), 0, 3), (("tini", "--"), 10, 11)])
def test_stopping_container_leaves_time_for_a_checkpoint(node, init, drain_s, save_s):
    """The container is killed 10 s after its drain, as in the chart."""
    container = node.start(wrapper=(*CONTAINER, *init), RAFTOS_DRAIN_TIMEOUT_S=str(drain_s))
    script = node.folder / "train.sh"
    script.write_text(
        '[ -e "$RAFTOS_CHECKPOINT/step" ] && exit 0; [ $RAFTOS_TASK_ATTEMPT = 1 ] || exit 1\n'
        f"trap 'sleep {save_s}; echo 7 >$RAFTOS_CHECKPOINT/step; raftos-checkpoint; exit 0' TERM\n"
        f"touch {node.folder}/runs; sleep 600 & wait\n"
    )
    job = node.client.jobs.submit(str(script), where={"node": node.name}, stop_timeout_s=19).id
    node.wait_for("runs")
    psutil.Process(container.pid).children()[0].terminate()
    assert container.wait(drain_s + 10) == 0
    node.start()
    assert [each.state for each in node.client.tasks.wait(job).attempts] == ["lost", "succeeded"]


def test_stopping_member_container_signals_its_tasks(tmp_path):
    with running_cluster(tmp_path, 1) as alone, ExitStack() as stack:
        alone.start()
        alone.stop(*alone.members)
        [config] = tmp_path.rglob("member.json")
        container = subprocess.Popen([*CONTAINER, sys.executable, "-m", "raftos", "--config", config])
        stack.callback(kill, container)
        with alone.client(timeout_s=30) as client:
            script = f"cd {tmp_path}; trap 'sleep 3; touch saved' TERM; touch runs; sleep 600 & wait"
            client.tasks.submit(["sh", "-c", script])
        wait_until("it runs", (tmp_path / "runs").exists)
        psutil.Process(container.pid).children()[0].terminate()
        assert container.wait(30) == 0
        assert (tmp_path / "saved").exists()


@pytest.mark.parametrize("is_idle", [False, True])
def test_host_shutdown_is_reported_and_a_restart_is_not(node, is_idle):
    """A script stands in for systemctl; `tests/deploy/test_systemd.py` has the real one."""
    (node.folder / "systemctl").write_text(f"#!/bin/sh\necho SystemState=$(cat {node.folder}/state)\n")
    (node.folder / "systemctl").chmod(0o755)
    unit, tasks = {"INVOCATION_ID": "1", "PATH": f"{node.folder}:{os.environ['PATH']}"}, node.client.tasks

    def stop(state):
        (node.folder / "state").write_text(state)
        daemon.terminate()
        assert daemon.wait(60) == 0
        return node.client.machines.show(node.name).labels.get("shutting_down")

    daemon = node.start(**unit)
    script = f"trap 'sleep 4; touch saved; exit 0' INT; {UNTIL_GO}"
    task = node.submit("true" if is_idle else script, stop_signal="INT", lost_after_s=3600, cpu=0.1)
    node.wait_for("runs")
    assert stop("running") is None
    daemon = node.start(**unit)
    tasks.wait(node.submit("true", cpu=0.1))
    assert stop("stopping") == "yes"
    assert (node.folder / "saved").exists() != is_idle
    assert [each.state for each in tasks.show(task).attempts] == ["succeeded" if is_idle else "lost"]
    (node.folder / "go").touch()
    later = node.submit("true")
    node.start(**unit)
    assert [tasks.wait(each).state for each in (task, later)] == ["succeeded"] * 2


@pytest.mark.parametrize("token", [None, ""])
def test_joined_agent_starts_without_its_join_token(cluster, node, token):
    if token is not None:
        (node.folder / "token").write_text(token)
    variables = os.environ | AS_ROOT | {"RAFTOS_TOKEN_FILE": str(node.folder / "token"), "RAFTOS_TOKEN": ""}
    start, join = (CURRENT.bin / "raftos", "start", "--agent"), ("--join", cluster.members[0].endpoint)
    new = subprocess.run([*start, *join, "--data-dir", node.folder / "new"], env=variables, check=False)
    assert new.returncode == 2
    for more in ((), join):
        with subprocess.Popen(
            [*start, *more, "--data-dir", node.folder / "original"], env=variables
        ) as daemon:
            try:
                assert node.client.tasks.wait(node.submit("true"), timeout_s=40).state == "succeeded"
            finally:
                daemon.terminate()


def warnings(cluster, node):
    return [
        each["message"] for each in cluster.status(cluster.leader())["warnings"] if each["node"] == node.name
    ]


def test_clones_of_a_template_run_each_task_once(cluster, node):
    node.copy()
    tasks = [node.submit("true") for _ in range(6)]
    node.start(RAFTOS_TASK_ADDRESS="127.0.0.11")
    node.start("copy", RAFTOS_TASK_ADDRESS="127.0.0.12")
    wait_until("the cluster warns", lambda: bool(warnings(cluster, node)))
    assert all(f"127.0.0.{each}" in warnings(cluster, node)[0] for each in (11, 12))
    for each in node.client.machines.list():
        if each.state == "down":
            node.client.machines.forget(each.name)
    assert cluster.cli("status", "--check").exit_code == 0
    node.check_ran_once(*tasks)


def test_copy_of_a_running_agent_disturbs_nothing_and_can_replace_it(cluster, node):
    """Both are on one host, where they share the tasks' working directories."""
    daemon, tasks = node.start(variables={}), node.client.tasks
    task = tasks.submit(["sh", "-c", "pwd; sleep 600"], where={"node": node.name}, lost_after_s=3600).id
    wait_until("it runs", lambda: tasks.show(task).state == "running" and bool(list(tasks.logs(task))))
    scratch = Path(next(iter(tasks.logs(task))).data.decode().strip())
    node.copy()
    copy = node.start("copy", variables={}, RAFTOS_TASK_ADDRESS="127.0.0.12")
    node.wait_for("copy.log", "this node is a copy")
    kill(daemon)
    cluster.kill(leader := cluster.leader())
    cluster.start(leader)
    daemon = node.start(variables={})
    assert tasks.wait(tasks.submit(["true"], where={"node": node.name}, cpu=0.1).id).state == "succeeded"
    assert [each.state for each in tasks.show(task).attempts] == ["running"]
    assert scratch.exists()
    assert node.client.machines.show(node.name).address != "127.0.0.12"

    kill(daemon)
    kill(copy)
    stop_tasks(node.folder / "original/data")
    node.start("copy", variables={}, RAFTOS_TASK_ADDRESS="127.0.0.12")
    wait_until(
        "it runs again", lambda: [each.state for each in tasks.show(task).attempts] == ["lost", "running"]
    )
    assert node.client.machines.show(node.name).address == "127.0.0.12"


def test_rebooted_host_takes_over(node):
    daemon, task = node.start(), node.submit(UNTIL_GO, lost_after_s=3600)
    node.wait_for("runs")
    keep = f"cd $RAFTOS_VOLUME_DATA; printf x >>boots; cp boots {node.folder}; exec sleep 600"
    node.client.services.run("db", ["sh", "-c", keep], volumes=["data"], where={"node": node.name})
    node.wait_for("boots", "x")
    before = node.client.machines.show(node.name).holder
    kill(daemon)
    stop_tasks(node.folder / "original/data")
    (node.folder / "go").write_text("another boot\n")
    mount = f'mount --bind {node.folder}/go /proc/sys/kernel/random/boot_id && exec "$@"'
    node.start(wrapper=("unshare", "--mount", "sh", "-c", mount, "sh"))
    assert [each.state for each in node.client.tasks.wait(task).attempts] == ["lost", "succeeded"]
    assert node.client.machines.show(node.name).holder != before
    node.wait_for("boots", "xx")
    node.client.services.remove("db")


def test_built_in_agent_of_a_member_is_not_displaced(cluster, node):
    """The copy runs only the member's agent, so that consensus cannot be what rejects it."""
    node.name = cluster.members[0].name
    node.check_ran_once(first := node.submit("true"))
    before = node.client.machines.show(node.name)
    file = node.folder / "original/member.json"
    own = {"member_id": before.id, "name": node.name, "token": new_token(cluster, "copy", "admin")}
    file.write_text(json.dumps(json.loads(file.read_text()) | own))
    node.start()
    node.wait_for("original.log", "this node is a copy")
    node.check_ran_once(first, *[node.submit("true") for _ in range(4)])
    assert node.client.machines.show(node.name).holder == before.holder
