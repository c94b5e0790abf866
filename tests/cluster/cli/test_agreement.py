"""Options and arguments that mean the same in every command: deadlines, names and times."""

import json
import time
from datetime import UTC, datetime

import pytest

from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(120)

NEVER = ("--gpu", "1")
CHATTER = "while :; do echo; sleep 0.01; done"
LIMIT = ("--wait-timeout", "0.5")


def submit(node, name, *options, command=("true",)):
    done = node.cli("task", "submit", "--name", name, "--cpu", "0.1", *options, "--", *command)
    assert done.exit_code == 0, done.output
    return done.stdout.strip()


def state(node, task):
    return json.loads(node.cli("task", "show", task, "-o", "json").stdout)["state"]


def test_every_wait_exits_5_at_its_deadline_and_cancels_nothing(node, project, tmp_path):
    queued, running = submit(node, "queued", *NEVER), submit(node, "running", command=("sleep", "100"))
    (tmp_path / "project/job.sh").write_text("#!/bin/sh\nexec sleep 100\n")
    (tmp_path / "project/flow.toml").write_text('[steps.a]\ncommand = ["true"]\ngpu = 1\n')
    (tmp_path / "project/apply.toml").write_text('[service.applied]\ncommand = ["sleep", "9"]\ngpu = 1\n')
    wait_until("the task runs", lambda: state(node, running) == "running")
    assert node.cli("node", "drain", "n1").exit_code == 0
    session = node.cli("session", "open", "--detach", "--unenforced").stdout.strip()
    assert "stopped waiting" in node.cli("session", "forward", session, *LIMIT).stderr
    node.cli("session", "close", session)
    assert node.cli("node", "undrain", "n1").exit_code == 0
    for command, rest in (
        (("task", "wait", queued), ()),
        (("task", "wait", running, queued), ()),
        (("task", "submit", "--wait", *NEVER), ("--", "true")),
        (("task", "submit", "--wait", "--cpu", "0.1", "--time-limit", "20"), ("--", "sh", "-c", CHATTER)),
        (("run", "job.sh", *NEVER), ()),
        (("run", "job.sh", "--count", "2", "--merge", "sum", *NEVER), ()),
        (("run", "--attach", "running"), ()),
        (("flow", "run", "flow.toml"), ()),
        (("service", "run", "web", "--wait", *NEVER), ("--", "sleep", "9")),
        (("service", "scale", "web", "2", "--wait"), ()),
        (("apply", "-f", "apply.toml", "--wait"), ()),
        (("node", "drain", "n1", "--wait"), ()),
    ):  # fmt: skip
        done = node.cli(*command, *LIMIT, *rest)
        assert done.exit_code == 5, (command, done.stderr)
        assert "stopped waiting" in done.stderr, (command, done.stderr)
    assert node.cli("node", "undrain", "n1").exit_code == 0
    assert state(node, queued) == "pending"
    assert state(node, running) == "running"
    failed = node.cli("task", "submit", "--wait", *NEVER, *LIMIT, "-o", "json", "--", "true")
    assert json.loads(failed.stdout) == {"output": []}
    assert json.loads(failed.stderr.splitlines()[-1])["error"]["code"] == "unavailable"
    assert node.cli("task", "cancel", running).exit_code == 0


def test_deadline_that_does_not_pass_changes_nothing(node):
    options = ("task", "submit", "--cpu", "0.1", "--wait-timeout", "1m")
    assert node.cli(*options, "--wait", "--", "sh", "-c", "exit 7").exit_code == 7
    assert node.cli(*options, "--", "true").exit_code == 2


def test_reading_commands_take_the_latest_run_of_a_name(node):
    submit(node, "report", command=("echo", "first"))
    latest = submit(node, "report", command=("echo", "second"))
    assert node.cli("task", "wait", "report").stdout == f"{latest}: succeeded\n"
    assert node.cli("task", "show", "task/report", "-o", "name").stdout == f"{latest}\n"
    assert node.cli("task", "ls", "report", "-o", "name").stdout == f"{latest}\n"
    assert node.cli("task", "logs", "report").stdout == "second\n"


def test_text_that_is_no_id_and_no_name_exits_2_as_released(node):
    for command in (
        *(("task", verb, "nothing") for verb in ("show", "wait", "ls", "logs", "cancel", "retry")),
        ("task", "submit", "--after", "nothing", "--", "true"),
        ("run", "--attach", "nothing"),
    ):
        assert node.cli(*command).exit_code == 2, command
    assert node.cli("task", "show", "999999").exit_code == 3
    assert node.cli("logs", "nothing").exit_code == 3


def test_changing_commands_never_guess(node):
    first, second, other = (submit(node, name, *NEVER) for name in ("twin", "twin", "other"))
    for command in (
        ("cancel", other, "twin"),
        ("retry", "twin"),
        ("submit", "--after", "twin", "--", "true"),
    ):
        done = node.cli("task", *command)
        assert done.exit_code == 2, done.output
        assert f"{second} {first}" in done.stderr, done.output
    assert {state(node, each) for each in (first, second, other)} == {"pending"}
    assert node.cli("task", "cancel", second).exit_code == 0
    several = node.cli("task", "cancel", second, "twin", "other", "-o", "json")
    assert several.exit_code == 4
    assert [each["id"] for each in json.loads(several.stdout)["items"]] == [first, other]
    assert node.cli("task", "retry", "twin").exit_code == 2
    assert node.cli("task", "retry", "other").stdout == f"{other}: 1 to run again\n"
    assert state(node, submit(node, "next", "--after", "other")) == "pending"
    numbered = submit(node, "999999", *NEVER)
    assert node.cli("task", "cancel", "999999").exit_code == 3
    assert state(node, numbered) == "pending"


def test_since_takes_a_time(node, monkeypatch):
    def write(text):
        node.cli("kv", "put", f"since/{text}", text)
        node.cli("chat", "send", "room", text)

    def stop_at_new(_output, _values, texts):
        lines.extend(texts())
        if any("new" in line for line in lines):
            raise KeyboardInterrupt

    node.cli("chat", "create", "room")
    write("old")
    time.sleep(0.3)
    moment = datetime.now(UTC).isoformat()
    time.sleep(0.3)
    write("new")
    for since, count in ((moment, 1), ("1h", 2), ("0", 2)):
        for command in (("events", "--prefix", "since/"), ("chat", "history", "room", "-o", "name")):
            done = node.cli(*command, "--since", since)
            assert len(done.stdout.splitlines()) == count, command
            assert done.stderr == "", command
        for command in (("kv", "watch", "since/", "--prefix"), ("chat", "follow", "room")):
            lines = []
            with monkeypatch.context() as patch:
                patch.setattr("raftos_cli.common.output.Output.lines", stop_at_new)
                assert node.cli(*command, "--since", since).exit_code == 130, command
                assert len(lines) == count, command
    assert node.cli("chat", "history", "room", "--since", "1", "-o", "name").stdout == "2\n"
