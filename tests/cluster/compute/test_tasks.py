"""Tasks and remote commands on real daemons, through the CLI and the SDK."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from raftos.errors import NodeDown
from tests.cluster.harness.daemons import Cluster
from tests.cluster.harness.growing import Growing
from tests.unit.agent.supervisor_harness import is_alive
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(120)

SCRIPT = ("sh", "-c", "echo hi; echo no >&2; exit 3")


def test_remote_command_behaves_like_a_local_one(shared: Cluster) -> None:
    """`task submit --wait` and `exec` pass on stdout, stderr and the exit code, through any member."""
    for member in shared.members:
        for words in (["task", "submit", "--wait"], ["exec", member.name]):
            ran = shared.cli("--endpoint", member.endpoint, *words, "--", *SCRIPT)
            assert ran.exit_code == 3
            assert ran.stdout == "hi\n"
            assert ran.stderr == "no\n"
    assert shared.cli("exec", "n1", "--", "wc", "-c", stdin=b"12345").stdout.strip() == "5"
    assert shared.cli("exec", "-n", "n1", "--", "wc", "-c", stdin=b"12345").stdout.strip() == "0"
    slower_first = "sleep 0.$((4 - {})); echo {}"
    ran = shared.cli(
        "task", "submit", "--wait", "--each", "-", "--", "sh", "-c", slower_first, stdin=b"1\n2\n3"
    )
    assert ran.exit_code == 0
    assert ran.stdout == "1\n2\n3\n"
    assert ran.stderr == "3 succeeded\n"


def test_large_array_is_one_submission_and_map_keeps_order(shared: Cluster) -> None:
    with shared.client(timeout_s=30) as client:
        many = client.tasks.submit(["true"], count=2_300, needs={"gpu": 1})
        assert client.tasks.show(many.id).count == many.count == 2_300
        assert sum(1 for _ in client.tasks.list(submission=many.id)) == 2_300
        client.tasks.cancel(many.id)
        script = 'sleep 0.$((3 - {})); echo "[{}]" > $RAFTOS_RESULT'
        found = [task.result for task in client.tasks.map(["sh", "-c", script], ["1", "2", "3"])]
    assert found == [[1], [2], [3]]


@pytest.mark.nightly
def test_process_list_names_the_owning_task(shared: Cluster) -> None:
    """The listing is requested from a node other than the task's."""
    with shared.client(shared.members[0]) as client:
        task = client.tasks.submit(["sleep", "60"], where={"node": "n2"}).id

        def mine() -> list[tuple[str, str]]:
            found = client.machines.processes(limit=10_000)
            assert {process.node for process in found.items} == {"n1", "n2", "n3"}, found.silent
            return [(process.node, process.name) for process in found.items if process.task == task]

        wait_until("the task runs", lambda: mine() == [("n2", "sleep")])
        client.tasks.cancel(task)


@pytest.mark.nightly  # On a busy CI host the daemon may restart too late.
@pytest.mark.parametrize("idle", [3], indirect=True)
def test_task_survives_a_daemon_restart(idle: Cluster, tmp_path: Path) -> None:
    """The task finishes as attempt 1, although its daemon was down for about a lease."""
    idle.start()
    with idle.client(timeout_s=30) as client:
        script = f"echo $$ >{tmp_path}/pid; while [ ! -e {tmp_path}/go ]; do sleep 0.05; done"
        task = client.tasks.submit(["sh", "-c", script]).id
        pid = tmp_path / "pid"
        wait_until("the task runs", lambda: pid.exists() and pid.read_bytes() != b"")
        node = client.tasks.show(task).node
        member = next(each for each in idle.members if each.name == node)
        time.sleep(1)
        idle.kill(member)
        time.sleep(4)
        idle.start(member)
        assert is_alive(int(pid.read_bytes()))
        (tmp_path / "go").touch()
        ended = client.tasks.wait(task)
        assert ended.state == "succeeded"
        assert ended.attempt == 1


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_attempts_never_overlap(cluster: Cluster, tmp_path: Path) -> None:
    """A node whose daemon is paused stops its task before the next attempt starts elsewhere."""
    beats = tmp_path / "beats"
    script = f"while :; do echo $RAFTOS_TASK_ATTEMPT $(date +%s%N) >>{beats}; sleep 0.05; done"
    with cluster.client(timeout_s=30) as client:
        for _ in range(10):
            task = client.tasks.submit(["sh", "-c", script]).id
            wait_until("it runs", beats.exists)
            node = client.tasks.show(task).node
            paused = next(member for member in cluster.members if member.name == node)
            cluster.pause(paused)
            wait_until("it runs elsewhere", lambda: b"\n2 " in beats.read_bytes())
            cluster.resume(paused)
            client.tasks.cancel(task)
            client.tasks.wait(task)
            lines = [tuple(map(int, line.split())) for line in beats.read_text(encoding="ascii").splitlines()]
            assert lines == sorted(lines), "attempt 1 kept running after attempt 2 started"
            beats.unlink()
            cluster.wait_ready()


@pytest.mark.nightly
def test_agent_runs_tasks_and_exec_through_any_member(cluster: Cluster) -> None:
    growing = Growing(cluster)
    [agent] = [node for node in growing.json("dev", "add", "--agent")["nodes"] if node["endpoint"] is None]
    assert growing.roles()[agent["name"]] == "agent"
    ran = cluster.cli("task", "submit", "--node", agent["name"], "--wait", "--", *SCRIPT)
    assert ran.exit_code == 3
    assert ran.stdout == "hi\n"
    assert ran.stderr == "no\n"
    for member in cluster.members:
        result = cluster.cli(
            "--endpoint", member.endpoint, "exec", agent["name"], "--", "wc", "-c", stdin=b"12"
        )
        assert result.stdout.strip() == "2"
    growing.ok("dev", "remove", agent["name"][1:], "--yes")
    assert agent["name"] not in growing.roles()


@pytest.mark.nightly
def test_each_task_has_one_accepted_attempt_despite_crashes(cluster: Cluster) -> None:
    """A follower and then the leader are killed while 200 tasks run."""
    submitted = cluster.cli("task", "submit", "--count", "200", "-o", "json", "--", "sleep", "0.2")
    task = json.loads(submitted.stdout)["id"]
    leader = cluster.leader()
    follower = next(member for member in cluster.members if member is not leader)
    cluster.kill(follower)
    cluster.start(follower)
    wait_until("the follower is back", lambda: cluster.is_ready(follower))
    cluster.kill(cluster.leader())
    with cluster.client(timeout_s=60) as client:
        assert client.tasks.wait(task).states == {"succeeded": 200}
        for each in client.tasks.list(submission=task):
            assert [one.accepted for one in client.tasks.show(each.id).attempts].count(True) == 1


@pytest.mark.nightly
def test_logs_of_a_dead_node_name_that_node(cluster):
    dead, survivor = cluster.followers()
    with cluster.client(survivor) as client:
        task = client.tasks.submit(["echo", "x"], where={"node": dead.name}).id
        client.tasks.wait(task)
        cluster.kill(dead)
        # Its lease renewer keeps it alive for 10 s more, if the task's end was not yet acknowledged.
        wait_until("it is down", lambda: client.machines.show(dead.name).state == "down")
        with pytest.raises(NodeDown, match=f"node {dead.name}"):
            list(client.tasks.logs(task))
        shown = cluster.cli("task", "logs", task)
        assert shown.exit_code == 5
        assert f"node {dead.name}" in shown.stderr
        cluster.start(dead)
        assert [piece.data for piece in client.tasks.logs(task)] == [b"x\n"]


@pytest.mark.nightly
@pytest.mark.parametrize("idle", [1], indirect=True)
def test_node_fault_raises_an_alarm_and_fails_no_task(cluster):
    [member] = cluster.members
    with cluster.client() as client:
        first = client.tasks.wait(client.tasks.submit(["pwd"]).id)
        [printed] = client.tasks.logs(first.id)
        work = Path(printed.data.decode().strip()).parent
        work.rmdir()
        work.touch()  # No working directory can be created now.
        task = client.tasks.submit(["true"], losses=0).id
        wait_until("NO_STARTS is raised", lambda: "NO_STARTS" in str(cluster.status(member)["alarms"]))
        work.unlink()
        assert client.tasks.wait(task).state == "succeeded"
