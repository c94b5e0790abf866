"""`task submit --wait`, `task logs` and `exec` on real daemons: complete output, or an error."""

import base64
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftos.errors import NoQuorum
from raftos_cli.task.printer import AttemptFilter

pytestmark = [pytest.mark.timeout(180), pytest.mark.nightly]

WAIT = ("task", "submit", "--wait")


def test_long_array_prints_every_line(shared):
    lines = "".join(f"it's {number}\n" for number in range(1001))
    ran = shared.cli(*WAIT, "--each", "-", "--", "sh", "-c", "echo {}", stdin=lines.encode())
    assert ran.exit_code == 0
    assert ran.stdout == lines


@pytest.mark.parametrize("array", [(), ("--count", "2")])
def test_only_accepted_attempts_are_printed(shared, array):
    script = "echo $RAFTOS_TASK_ATTEMPT; [ $RAFTOS_TASK_ATTEMPT -gt 1 ] || { sleep 1.5; false; }"
    ran = shared.cli(*WAIT, *array, "--retries", "1", "--", "sh", "-c", script)
    assert ran.exit_code == 0
    assert ran.stdout == ("2\n2\n" if array else "2\n")


def test_large_output_is_whole_or_an_error(shared):
    ran = shared.cli(*WAIT, "--count", "2", "--", "head", "-c", "5000000", "/dev/zero")
    assert ran.exit_code == 0
    assert len(ran.stdout) == 10_000_000
    command = ("--", "head", "-c", "30000000", "/dev/zero")
    for count, array in ((1, ()), (2, ("--count", "2"))):
        ran = shared.cli(*WAIT, *array, *command)
        assert ran.exit_code == 0
        assert len(ran.stdout) == count * 30_000_000
    limited = (*WAIT, "--key", "large", "--output-limit", "16MiB", *command)
    shared.cli(*limited)
    assert shared.cli(*limited).exit_code == 125


@pytest.mark.parametrize("loss", ["evicted", "truncated"])
def test_lost_end_of_output_is_an_error(shared, loss):
    line = (*WAIT, "--key", loss, "--count", "1", "-o", "json", "--", "head", "-c", "1500000", "/dev/zero")
    [folder] = shared.directory.rglob(f"output/{json.loads(shared.cli(*line).stdout)['id']}.1-1")
    shutil.rmtree(folder) if loss == "evicted" else max(folder.iterdir()).unlink()
    ran = shared.cli(*line)
    pieces = json.loads(ran.stdout)["output"]
    kept_bytes = sum(len(base64.b64decode(each["data"])) for each in pieces[:-1])
    assert ran.exit_code == 125
    assert kept_bytes + pieces[-1]["missing_bytes"] == 1_500_000


@pytest.mark.parametrize("array", [(), ("--count", "2")])
def test_dropped_result_fails_the_wait_but_not_the_task(shared, array):
    ran = shared.cli(*WAIT, *array, "-o", "json", "--", "sh", "-c", "echo done >$RAFTOS_RESULT")
    assert ran.exit_code == 125
    assert json.loads(ran.stdout)["state"] == "succeeded"
    assert "not JSON" in ran.stderr


def test_output_on_a_dead_node_is_an_error(cluster):
    line = (*WAIT, "--key", "z", "--count", "6", "--node", cluster.members[1].name, "--", "echo", "x")
    assert cluster.cli(*line).stdout == "x\n" * 6
    cluster.kill(cluster.members[1])
    ran = cluster.cli(*line)
    assert ran.exit_code == 125
    assert ran.stderr.count(cluster.members[1].name) == 6


def test_failures_name_item_and_cause(shared):
    script = r"echo {}; printf 'no\033[2J luck' >&2; false"
    ran = shared.cli(*WAIT, "-o", "json", "--each", "-", "--", "sh", "-c", script, stdin=b"one\ntwo")
    task = json.loads(ran.stdout)
    printed = [base64.b64decode(each["data"]) for each in task["output"] if each["stream"] == "stdout"]
    assert ran.exit_code == 1
    assert printed == [b"one\n", b"two\n"]
    assert shared.cli("task", "logs", task["id"]).stdout == "one\ntwo\n"
    for text in (
        ran.stderr,
        *(shared.cli("task", verb, f"{task['id']}.2").stdout for verb in ("ls", "show")),
    ):
        assert "two" in text
        assert "no\ufffd[2J luck" in text


def test_result_is_shown_as_json(shared):
    result = '{"a":true,"b":1234567.891}'
    ran = shared.cli(*WAIT, "-o", "jsonl", "--", "sh", "-c", f"echo '{result}' >$RAFTOS_RESULT")
    shown = shared.cli("task", "show", json.loads(ran.stdout)["id"]).stdout
    assert ["result", result] in [line.split() for line in shown.splitlines()]


def test_relative_directory_is_resolved_at_the_client(shared, monkeypatch):
    monkeypatch.chdir("/usr")
    for words in (WAIT, ("exec", "n1")):
        assert Path(shared.cli(*words, "--cwd", ".", "--", "pwd").stdout.strip()) == Path.cwd()


def test_piped_stdin(shared):
    def run(*words, stdin):
        program = [sys.executable, "-c", "from raftos_cli.main import main; main()"]
        with shared.environment():
            return subprocess.run([*program, *words], input=stdin, capture_output=True, text=True, check=True)

    assert run("shell", stdin="exec n1 -- true\nexec n1 -- echo next\n").stdout == "next\n"
    assert "stdin is ignored" in run(*WAIT, "--", "true", stdin="data").stderr
    assert run(*WAIT, "--", "true", stdin="").stderr == ""


def test_null_separated_items_are_not_split(shared):
    ran = shared.cli(*WAIT, "-0", "--each", "-", "--", "sh", "-c", "printf '<%s>' {}", stdin=b"a b\0c\nd\0")
    assert ran.stdout == "<a b><c\nd>"


def test_outage_during_wait_names_the_submission(shared, monkeypatch):
    def fail(*_):
        raise NoQuorum("no majority")

    line = (*WAIT, "--key", "outage", "--count", "2")
    submitted = json.loads(shared.cli(*line, "-o", "json", "--", "echo").stdout)["id"]
    monkeypatch.setattr(AttemptFilter, "feed", fail)
    for output in ((), ("-o", "json")):
        ran = shared.cli(*line, *output, "--", "echo")
        assert ran.exit_code == 125
        assert f"raftos task show {submitted}" in ran.stderr
