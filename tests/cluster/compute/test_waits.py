"""Waits for tasks end with the tasks' own results, despite an outage or a shared name."""

import logging
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from raftos.common.textinput import WARNINGS
from raftos.errors import Unavailable
from tests.cluster.harness.gateway import RAFTOS
from tests.waiting import wait_until


@pytest.mark.timeout(240)
def test_waits_outlast_a_lost_quorum(cluster, tmp_path):
    survivor, *others = cluster.members
    script = tmp_path / "job.sh"
    script.write_text(f"until [ -e {tmp_path}/finish ]; do sleep 0.2; done; echo done\n")
    place = f"--node {survivor.name} --cpu 0.1"
    cluster.settle()
    assert cluster.cli("task", "defaults", "--on-disconnect", "pause").exit_code == 0
    with ThreadPoolExecutor() as threads, ExitStack() as stack, cluster.client(timeout_s=3) as client:

        def start(line):
            with cluster.environment():
                command = [RAFTOS, "--timeout", "3", *line.split()]
                process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        task = client.tasks.submit(["sh", str(script)], where={"node": survivor.name}, cpu=0.1, count=2).id
        calls = [
            threads.submit(lambda: [client.tasks.wait(task, timeout_s=200)]),
            threads.submit(list, client.tasks.as_completed(task)),
        ]
        impatient = threads.submit(client.tasks.wait, task, timeout_s=15)
        commands = {
            start(f"task wait {task} --wait-timeout 10m"): "succeeded",
            start(f"task submit --wait {place} -- sh {script}"): "done",
            start(f"run {place} {script}"): "done",
        }
        wait_until("all run", lambda: len(list(client.tasks.list(state="running"))) == 4, 60)
        commands[start(f"node drain {survivor.name} --wait")] = "no new tasks"
        wait_until("it drains", lambda: client.machines.show(survivor.name).draining)
        time.sleep(1)
        cluster.kill(*others)
        assert start(f"task wait {task}").wait(60) == Unavailable.exit_code
        assert start(f"run --attach {task}").wait(60) == 125
        with pytest.raises(Unavailable):
            client.tasks.wait(task)
        with pytest.raises(TimeoutError):
            impatient.result()
        cluster.start(*others)
        (tmp_path / "finish").touch()
        for process, expected in commands.items():
            output, errors = process.communicate(timeout=60)
            assert process.returncode == 0, (process.args, errors)
            assert expected in output, (process.args, errors)
            assert "waiting for the cluster" in errors, process.args
        assert [each.state for call in calls for each in call.result(60)] == ["succeeded"] * 3


@pytest.mark.timeout(240)
@pytest.mark.parametrize("idle", [1], indirect=True)
def test_followers_and_lock_waiters_report_an_outage_and_continue(cluster, tmp_path):
    files = {}
    with ExitStack() as stack, cluster.client() as client:

        def start(line):
            files[line] = tmp_path / f"{len(files)}.out"
            with cluster.environment(), files[line].open("w") as file:
                process = subprocess.Popen(
                    [RAFTOS, "--timeout", "2", *line.split()], stdout=file, stderr=file
                )
            stack.enter_context(process)
            stack.callback(process.kill)

        def wait_for_all(text):
            for line, file in files.items():
                wait_until(f"`{line}` prints {text!r}", lambda file=file: text in file.read_text(), 60)

        def write(word):
            client.kv.put(word, b"")
            client.chat.send("room", word)
            assert (
                cluster.cli(
                    "token", "create", "--role", "viewer", "--policy", "unrestricted", "--name", word
                ).exit_code
                == 0
            )

        client.chat.create("room")
        write("x-before")
        client.kv.put("lock/x-before", b"")
        watches = ("kv watch x --prefix --initial", "chat follow room --since 0", "events -f --since 0")
        for line in (*watches, "audit -f", "lock acquire x-before -- echo x-after"):
            start(line)
        wait_for_all("x-before")
        cluster.kill(*cluster.members)
        for line in watches:
            start(f"{line} --keep-trying")
            assert cluster.cli("--timeout", "1", *line.split()).exit_code == Unavailable.exit_code
        wait_for_all("waiting for the cluster")
        cluster.start()
        write("x-after")
        client.kv.delete("lock/x-before")
        wait_for_all("x-after")


@pytest.mark.timeout(120)
@pytest.mark.parametrize("idle", [1], indirect=True)
def test_flow_submits_its_later_steps_after_an_outage(cluster, tmp_path):
    (flow := tmp_path / "flow.toml").write_text(
        'steps.a.command = "echo [1] >$RAFTOS_RESULT"\n'
        'steps.b = { command = "true", after = ["a"], each.result = "a" }'
    )
    run = cluster.cli("flow", "run", str(flow), "--detach").stdout.strip()
    with ThreadPoolExecutor() as threads, cluster.client(timeout_s=2) as client:
        for step in client.flows.follow(run):
            if step.state == "succeeded":  # The follower's next write meets the outage.
                cluster.kill(*cluster.members)
                threads.submit(lambda: (time.sleep(4), cluster.start()))
        assert client.flows.show(run).state == "succeeded"


@pytest.mark.timeout(180)
@pytest.mark.parametrize("idle", [1], indirect=True)
def test_wait_begins_when_its_name_is_resolved(cluster, monkeypatch):
    with cluster.client() as client:
        for _ in range(2):
            client.tasks.wait(client.tasks.submit(["true"], name="shard").id)

    def interrupt_cluster(message):
        logger.log(logging.WARNING, message)
        if "also matches" in message:
            cluster.kill(*cluster.members)
            threads.submit(lambda: (time.sleep(3), cluster.start()))

    logger = logging.getLogger(WARNINGS)
    monkeypatch.setattr(logger, "warning", interrupt_cluster)
    results = {}
    for line in ("task wait", "task logs -f", "logs -f"):
        with ThreadPoolExecutor() as threads:
            done = cluster.cli("--timeout", "2", *line.split(), "shard")
        results[line] = done.exit_code, "waiting for the cluster" in done.stderr
    assert results == dict.fromkeys(results, (0, True))


def test_id_of_an_expired_task_cancels_no_task_of_that_name(node):
    with node.client() as client:
        unused = str(client.kv.put("takes-a-revision", b"").revision)
        task = client.tasks.submit(["sleep", "60"], name=unused).id
    done = node.cli("task", "cancel", unused)
    assert done.exit_code == 3
    assert f"task/{unused}" in done.stderr
    assert node.cli("task", "show", unused, "-o", "name").stdout.strip() == task
    assert node.cli("task", "cancel", f"task/{unused}").exit_code == 0


def test_name_with_several_matches_hides_no_failure(node):
    with node.client() as client:
        failed, newest = (client.tasks.submit([each], name="shard").id for each in ("false", "true"))
    done = node.cli("task", "wait", "shard")
    assert done.exit_code == 0
    assert done.stdout.split(":")[0] == newest
    assert f"also matches {failed}" in done.stderr
    done = node.cli("task", "wait", "shard", newest, "--all", "-o", "name")
    assert done.exit_code == 1
    assert done.stdout.split() == [failed, newest]
    assert done.stderr == ""


def test_names_of_flows_and_names_that_are_numbers(node, tmp_path):
    task = node.cli("task", "submit", "--name", "20261231", "--", "sleep", "60").stdout.strip()
    node.cli("task", "submit", "--name", task, "--", "true")
    for text in ("20261231", task):
        assert node.cli("task", "show", text, "-o", "name").stdout.strip() == task
    assert [node.cli("task", "cancel", each).exit_code for each in ("task/20261231", "20261230")] == [0, 3]
    (flow := tmp_path / "flow.toml").write_text(
        'name = "etl"\nsteps.a.command = "sleep 60"\nsteps.a.cpu = 99'
    )
    older, newer = (node.cli("flow", "run", str(flow), "--detach").stdout.strip() for _ in range(2))
    shown = node.cli("flow", "show", "etl", "-o", "name")
    assert shown.stdout.strip() == newer
    assert older in shown.stderr
    assert [node.cli("flow", "cancel", each).exit_code for each in ("etl", newer, "other")] == [2, 0, 3]
    assert node.cli("flow", "cancel", "etl", "-o", "name").stdout.strip() == older


def test_tasks_are_shown_without_a_quorum(cluster):
    task = cluster.cli("task", "submit", "--name", "long", "--count", "2", "--", "sleep", "60").stdout.strip()
    cluster.kill(*cluster.followers())
    for words in (["ls"], ["ls", "long"], ["show", task], ["show", "long"]):
        assert "sleep 60" in cluster.cli("task", *words, "--stale").stdout, words
