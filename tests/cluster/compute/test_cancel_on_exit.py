"""Signals to the commands that wait for work."""

import os
import signal
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cluster.harness.gateway import RAFTOS, needs
from tests.trees import write
from tests.waiting import wait_until
from tools.markdown import ROOT, blocks

pytestmark = pytest.mark.usefixtures("project")


@contextmanager
def started(node, *command):
    with node.environment():
        path = f"{Path(RAFTOS).parent}:{os.environ['PATH']}"
        process = subprocess.Popen(
            command, env=os.environ | {"PATH": path}, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE,
            text=True, process_group=0,
        )  # fmt: skip
    with process:
        try:
            yield process
        finally:
            process.kill()


def unfinished(client):
    return [each.id for each in client.tasks.list() if each.state in {"pending", "assigned", "running"}]


@needs("make")
def test_ctrl_c_in_make_leaves_no_task_and_no_partial_target(node):
    [recipe] = blocks(ROOT / "docs/howto/make-and-snakemake.md", "make")
    convert = "#!/bin/sh\ntrap 'sleep 1; echo partial >$2; exit 1' TERM\necho partial >$2\nsleep 99 & wait"
    write({"Makefile": recipe.text, "convert": convert} | {f"{each}.in": "" for each in "abcd"})
    Path("convert").chmod(0o755)
    with node.client() as client, started(node, "make", "-j4", *(f"{each}.out" for each in "abcd")) as make:
        wait_until("all wait or run", lambda: len(unfinished(client)) == 4 and any(Path().glob("*.out*")), 60)
        os.killpg(make.pid, signal.SIGINT)
        make.wait(60)
        assert unfinished(client) == []
        assert list(Path().glob("*.out")) == []


@pytest.mark.parametrize("line", ["run job.sh {}", "task submit --wait {} -- sleep 99"])
@pytest.mark.parametrize(
    ("number", "option"),
    [(signal.SIGTERM, ""), (signal.SIGTERM, "--cancel-on-exit"), (signal.SIGHUP, "--cancel-on-exit")],
)
def test_signal_cancels_the_work_or_names_it(node, line, number, option):
    write({"job.sh": "sleep 99"})
    with node.client() as client, started(node, "raftos", *line.format(option).split()) as command:
        wait_until("it runs", lambda: any(client.tasks.list(state="running")), 60)
        [task] = unfinished(client)
        command.send_signal(number)
        command.send_signal(number)  # As `timeout` does.
        assert command.wait(60) == -number
        assert f" {task}" in command.stderr.read()
        assert unfinished(client) == ([] if option else [task])
        if not option:
            client.tasks.cancel(task)
            client.tasks.wait(task)


def test_sbatch_lines_are_named_and_not_interpreted(node):
    write({"job.sh": "\ufeff#!/bin/sh\r\n#SBATCH --mem=900T -c4 # -t\r\n##SBATCH --gpus=1\r\necho ran\r\n"})
    done = node.cli("run", "job.sh")
    assert done.exit_code == 0
    assert done.stdout == "ran\n"
    assert "#SBATCH lines are ignored; use --cpu for -c, --memory for --mem\n" in done.stderr


@pytest.mark.parametrize("line", ["run job.sh {}", "task submit --wait {} -- sh $PWD/job.sh 2>&1"])
def test_closed_pipe_cancels_the_work(node, line):
    write({"job.sh": "while echo more; do sleep 0.1; done"})
    pipeline = f"set -o pipefail; raftos {line.format('--cancel-on-exit')} | head -1"
    with node.client() as client, started(node, "bash", "-c", pipeline) as shell:
        assert shell.wait(60) == 141
        assert not unfinished(client)


@pytest.mark.parametrize("options", [(), ("--cancel-on-exit",)])
def test_signal_cancels_a_flow_or_names_it(node, options):
    write({"f.toml": '[steps.a]\ncommand = ["sleep", "99"]\n[steps.b]\ncommand = ["true"]\nafter = ["a"]'})
    with node.client() as client, started(node, "raftos", "flow", "run", "f.toml", *options) as command:
        run = command.stderr.readline().split()[-1].rstrip(".")
        wait_until("it runs", lambda: any(client.tasks.list(state="running")), 60)
        command.terminate()
        assert command.wait(60) == -signal.SIGTERM
        assert (f"raftos flow cancel {run}" in command.stderr.read()) == (not options)
        assert len(unfinished(client)) == (0 if options else 2)
        client.flows.cancel(run)
        client.flows.wait(run)


@pytest.mark.parametrize("line", ["run job.sh --detach --key job", "task submit --key task -- sleep 99"])
def test_repeated_key_is_reported(node, line):
    write({"job.sh": "sleep 99"})
    first = node.cli(*line.split())
    task = first.stdout.strip()
    assert "already" not in first.stderr
    second = node.cli(*line.split())
    assert second.stdout == first.stdout
    assert f"already submitted as {task} at " in second.stderr
    with node.client() as client:
        client.tasks.cancel(task)
        client.tasks.wait(task)
    assert f"raftos task retry {task}" in node.cli(*line.split()).stderr


def test_array_stops_at_its_failure_limit(node):
    line = "task submit --wait --count 50 --parallel 1 --max-failures 2 -- false"
    assert node.cli(*line.split()).exit_code == 1
    with node.client() as client:
        assert client.tasks.submissions(limit=1)[0].states["failed"] == 2
