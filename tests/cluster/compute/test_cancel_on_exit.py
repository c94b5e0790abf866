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
    [recipe] = blocks(ROOT / "docs/howto/from-other-tools.md", "make")
    convert = "#!/bin/sh\ntrap 'sleep 1; echo partial >$2; exit 1' TERM\necho partial >$2\nsleep 99 & wait"
    write({"Makefile": recipe.text, "convert": convert} | {f"{each}.in": "" for each in "abcd"})
    Path("convert").chmod(0o755)
    with node.client() as client, started(node, "make", "-j4", *(f"{each}.out" for each in "abcd")) as make:
        wait_until("all wait or run", lambda: len(unfinished(client)) == 4 and any(Path().glob("*.out*")), 60)
        os.killpg(make.pid, signal.SIGINT)
        make.wait(60)
        assert (unfinished(client), list(Path().glob("*.out"))) == ([], [])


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
        assert (command.wait(60), f" {task}" in command.stderr.read()) == (-number, True)
        assert unfinished(client) == ([] if option else [task])
        if not option:
            client.tasks.cancel(task)
            client.tasks.wait(task)


def test_sbatch_lines_are_named_and_not_interpreted(node):
    write({"job.sh": "\ufeff#!/bin/sh\r\n#SBATCH --mem=900T -c4 # -t\r\n##SBATCH --gpus=1\r\necho ran\r\n"})
    done = node.cli("run", "job.sh")
    assert (done.exit_code, done.stdout) == (0, "ran\n")
    assert "#SBATCH lines are ignored; use --cpu for -c, --memory for --mem\n" in done.stderr
