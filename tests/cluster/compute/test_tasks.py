"""Tasks on real daemons, as somebody at a command line has them."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from raftos.errors import NodeDown
from tests.cluster.harness.daemons import Cluster, wait_until
from tests.cluster.harness.growing import Growing
from tests.unit.agent.kept import is_alive

pytestmark = pytest.mark.timeout(120)

SCRIPT = ("sh", "-c", "echo hi; echo no >&2; exit 3")


def test_a_command_prints_and_exits_as_if_it_ran_here(shared: Cluster) -> None:
    """`task submit --wait` and `exec`, asked of each member, keep streams and exit codes apart."""
    for member in shared.members:
        for words in (["task", "submit", "--wait"], ["exec", member.name]):
            ran = shared.cli("--endpoint", member.endpoint, *words, "--", *SCRIPT)
            assert (ran.exit_code, ran.stdout, ran.stderr) == (3, "hi\n", "no\n")
    assert shared.cli("exec", "n1", "--", "wc", "-c", stdin=b"12345").stdout.strip() == "5"
    slower_first = "sleep 0.$((4 - {})); echo {}"
    ran = shared.cli(
        "task", "submit", "--wait", "--each", "-", "--", "sh", "-c", slower_first, stdin=b"1\n2\n3"
    )
    assert (ran.exit_code, ran.stdout, ran.stderr) == (0, "1\n2\n3\n", "3 succeeded\n")


def test_a_long_array_is_sent_in_parts_and_mapped_in_order(shared: Cluster) -> None:
    """2 300 tasks become one submission; `map` yields results in the order of the items."""
    with shared.client(timeout_s=30) as client:
        many = client.tasks.submit(["true"], count=2_300, needs={"gpu": 1})
        assert client.tasks.show(many.id).count == many.count == 2_300
        assert sum(1 for _ in client.tasks.list(submission=many.id)) == 2_300
        client.tasks.cancel(many.id)
        script = 'sleep 0.$((3 - {})); echo "[{}]" > $RAFTOS_RESULT'
        found = [task.result for task in client.tasks.map(["sh", "-c", script], ["1", "2", "3"])]
    assert found == [[1], [2], [3]]


@pytest.mark.nightly
def test_processes_of_all_machines_say_which_task_they_belong_to(shared: Cluster) -> None:
    """Asked at another machine than the one where it runs."""
    with shared.client(shared.members[0]) as client:
        task = client.tasks.submit(["sleep", "60"], where={"node": "n2"}).id

        def mine() -> list[tuple[str, str]]:
            found = client.machines.processes(limit=10_000)
            assert {process.node for process in found.items} == {"n1", "n2", "n3"}
            return [(process.node, process.name) for process in found.items if process.task == task]

        wait_until("the task runs", lambda: mine() == [("n2", "sleep")])
        client.tasks.cancel(task)


@pytest.mark.nightly  # Where three tests share two cores, the daemon may be back too late.
@pytest.mark.parametrize("idle", [3], indirect=True)
def test_a_daemon_that_is_killed_and_comes_back_keeps_its_tasks(idle: Cluster, tmp_path: Path) -> None:
    """The same process ends as attempt 1, though the daemon was away for as long as a lease."""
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
        assert (ended.state, ended.attempt) == ("succeeded", 1)


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_no_two_attempts_run_at_once(cluster: Cluster, tmp_path: Path) -> None:
    """A machine whose daemon is paused ends its task before another one begins it, ten times out of ten."""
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
            assert lines == sorted(lines), "attempt 1 went on after attempt 2 had begun"
            beats.unlink()
            cluster.wait_ready()


@pytest.mark.nightly
def test_a_machine_that_does_not_listen_can_be_asked_for_everything(cluster: Cluster) -> None:
    """An agent that is no member runs tasks and commands, and any member passes its output on."""
    growing = Growing(cluster)
    [agent] = [node for node in growing.json("dev", "add", "--agent")["nodes"] if node["endpoint"] is None]
    assert growing.roles()[agent["name"]] == "agent"
    ran = cluster.cli("task", "submit", "--node", agent["name"], "--wait", "--", *SCRIPT)
    assert (ran.exit_code, ran.stdout, ran.stderr) == (3, "hi\n", "no\n")
    for member in cluster.members:
        asked = cluster.cli(
            "--endpoint", member.endpoint, "exec", agent["name"], "--", "wc", "-c", stdin=b"12"
        )
        assert asked.stdout.strip() == "2"
    growing.ok("dev", "remove", agent["name"][1:], "--yes")
    assert agent["name"] not in growing.roles()


@pytest.mark.nightly
def test_every_task_is_done_once_though_two_machines_die(cluster: Cluster) -> None:
    """A follower and then the leader are killed under 200 tasks: each has one accepted attempt."""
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
    dead, asked = cluster.followers()
    with cluster.client(asked) as client:
        task = client.tasks.submit(["echo", "x"], where={"node": dead.name}).id
        client.tasks.wait(task)
        cluster.kill(dead)
        with pytest.raises(NodeDown, match=f"node {dead.name}"):
            list(client.tasks.logs(task))
        shown = cluster.cli("task", "logs", task)
        assert (shown.exit_code, f"node {dead.name}" in shown.stderr) == (5, True)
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
