"""`--notify` and the resource use of arrays, with real members and the CLI."""

import json

import pytest

from tests.cluster.harness.agents import client_of_token, needs_root
from tests.cluster.harness.team import team_cluster
from tests.trees import write
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]

FLOW = """
name = "nightly report"
[steps.check]
access = "user"
command = "echo private >&2; raftos kv get ann/repaired"
[steps.last]
after = "check"
command = "true"
"""


def wait_for_messages(client, count):
    """Return the room's texts once it has this many."""

    def texts():
        return [each.text for each in client.chat.history("ops")]

    wait_until(f"the room has {count} messages", lambda: len(texts()) >= count, 60)
    return texts()


def test_detached_job_posts_once_although_the_leader_is_killed(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write({"job.sh": 'sleep 1; echo "$KEY" >&2; test "$1" != "b c"', "items": "a\nb c\nd\n"})
    line = ["run", "job.sh", "--each", "items", "--env", "KEY=private", "--notify", "ops", "--detach"]
    line += ["--lost-after", "10s", "--", "{}"]
    assert "no room 'ops'" in cluster.cli(*line).stderr
    assert cluster.cli("chat", "create", "ops").exit_code == 0
    job = cluster.cli(*line).stdout.strip()
    cluster.kill(cluster.leader())
    with cluster.client(timeout_s=60) as client:
        [text] = wait_for_messages(client, 1)
        assert text.splitlines() == [
            f'Job "job.sh" ({job}) failed: 1 of 3 tasks failed, 2 succeeded.',
            f'First failure: task {job}.2, item "b c": exit code 1.',
            f"Details: raftos task ls {job} --state failed",
        ]
        client.tasks.retry(job)
        assert len(wait_for_messages(client, 2)) == 2


def test_array_shows_what_each_task_used(cluster):
    program = [
        "python3",
        "-c",
        "import sys, time; held = b'x' * (int(sys.argv[1]) << 20); time.sleep(2)",
        "{}",
    ]
    with cluster.client() as client:
        array = client.tasks.submit(program, items=["60", "120", "1"], cpu=0.1).id
        assert client.tasks.wait(array).state == "succeeded"
    listed = json.loads(cluster.cli("task", "ls", array, "--sort", "memory", "-o", "json").stdout)["items"]
    assert [each["item"] for each in listed] == ["120", "60", "1"]
    used = json.loads(cluster.cli("task", "show", array, "-o", "json").stdout)["array_usage"]
    assert used["peak_memory"] == {
        "median": listed[1]["usage"]["peak_memory"],
        "largest": listed[0]["usage"]["peak_memory"],
        "largest_task": f"{array}.2",
    }


@needs_root
def test_restricted_users_flow_and_trigger_post_for_each_failed_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write(
        {
            "flow.toml": FLOW,
            "triggers.toml": '[trigger.t]\ncron = "@yearly"\nflow = "flow.toml"\nnotify = "ops"',
        }
    )
    with team_cluster(tmp_path / "team") as (cluster, token), client_of_token(cluster, token) as ann:
        assert cluster.cli("chat", "create", "ops").exit_code == 0
        with monkeypatch.context() as patch:
            patch.setenv("RAFTOS_TOKEN", token)
            assert "chat:ops" in cluster.cli("flow", "run", "flow.toml", "--notify", "ops").stderr
        grants = ("--write", "chat:ops", "--write", "trigger:t")
        assert cluster.cli("policy", "update", "personal", *grants).exit_code == 0
        with monkeypatch.context() as patch:
            patch.setenv("RAFTOS_TOKEN", token)
            assert cluster.cli("flow", "run", "flow.toml", "--notify", "ops").exit_code == 1
            assert cluster.cli("apply", "-f", "triggers.toml").exit_code == 0
        [text] = wait_for_messages(ann, 1)
        assert text.startswith('Flow "nightly report" (run ')
        for count in (2, 3):
            run = ann.triggers.fire("t").id
            [text] = wait_for_messages(ann, count)[count - 1 :]
            assert text.startswith(f'Trigger "t" (run {run}) failed: 1 of 2 steps failed, 1 skipped.')
            assert "private" not in text
            wait_until("the trigger fails", lambda: ann.triggers.show("t").failing)
            ann.kv.put("ann/repaired", "yes")
            assert ann.flows.wait(ann.flows.retry(text.split()[-1]).id).state == "succeeded"
            wait_until("the trigger is repaired", lambda: not ann.triggers.show("t").failing)
            ann.kv.delete("ann/repaired")


@needs_root
def test_trigger_for_stored_files_posts_its_arrays_counts_and_is_repaired(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write({"job.sh": 'test "${1##*/}" = good || raftos kv get repaired'})
    with team_cluster(tmp_path / "team") as (cluster, _), cluster.client() as client:
        client.chat.create("ops")
        for name in ("good", "bad"):
            client.files.put(f"/inbox/{name}", b"x")
        options = {"script": "job.sh", "each_file": "/inbox/*", "access": "user", "notify": "ops"}
        client.triggers.add("t", ["{}"], cron="@yearly", **options)
        run = client.triggers.fire("t").id
        [text] = wait_for_messages(client, 1)
        assert text.startswith(f'Trigger "t" (run {run}) failed: 1 of 2 tasks failed, 1 succeeded.')
        wait_until("the trigger fails", lambda: client.triggers.show("t").failing)
        client.kv.put("repaired", "yes")
        client.tasks.retry(text.split()[-3])
        wait_until("the trigger is repaired", lambda: not client.triggers.show("t").failing)
        assert wait_for_messages(client, 1) == [text]
