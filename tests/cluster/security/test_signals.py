"""What daemons do on SIGHUP, and what a clean stop records."""

import json
import os
import pty
import signal
import subprocess
import sys

import pytest

from raftos import Client
from tests.cluster.harness.agents import isolated_agent, needs_root
from tests.cluster.harness.daemons import running_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]


@needs_root
def test_member_and_agent_outlast_a_renewal_hook_but_their_tasks_keep_the_signal(tmp_path):
    with running_cluster(tmp_path, 1) as cluster:
        cluster.start()
        [member] = cluster.members
        with isolated_agent(cluster, tmp_path / "agent", wrapper=["setsid"]) as agent:
            cluster.dev.send(member, signal.SIGHUP)
            agent.send_signal(signal.SIGHUP)
            for node in (member.name, "agent"):
                ran = cluster.cli(
                    "task", "submit", "--node", node, "--wait", "--", "sh", "-c", "kill -HUP $$"
                )
                assert ran.exit_code == 128 + signal.SIGHUP, ran.output
            assert agent.poll() is None
            assert cluster.is_running(member)


@pytest.mark.parametrize(("wrapper", "exit_code"), [("env", -signal.SIGHUP), ("nohup", 0)])
def test_member_on_a_terminal_keeps_the_inherited_behaviour(tmp_path, wrapper, exit_code):
    master, terminal = pty.openpty()
    with running_cluster(tmp_path, 1) as cluster:
        [member] = cluster.members
        cluster.configure(member, tasks=False)
        command = [wrapper, sys.executable, "-m", "raftos", "--config", cluster.dev.home(member).config_file]
        session = ["env", "--default-signal=HUP", "setsid", "--ctty"]
        with subprocess.Popen([*session, *command], stdin=terminal, stdout=subprocess.DEVNULL) as process:
            try:
                wait_until("it is ready", lambda: cluster.is_ready(member), 60)
                process.send_signal(signal.SIGHUP)
            finally:
                process.terminate()
    os.close(master)
    os.close(terminal)
    assert process.returncode == exit_code


@pytest.mark.parametrize("size", [1, 3])
def test_clean_stop_records_the_use_of_a_token(tmp_path, size):
    with running_cluster(tmp_path, size) as cluster:
        cluster.start()
        leader = cluster.leader()
        with cluster.client(timeout_s=60) as admin:
            token = admin.access.create_token("user", policies=["unrestricted"], name="shop").token
            with Client([leader.endpoint], token=token) as shop:
                shop.kv.put("key", "1")
            cluster.stop(leader)
            cluster.start(leader)
        [listed] = json.loads(cluster.cli("token", "ls", "-o", "json").stdout)["items"]
        assert listed["used_ms"]
