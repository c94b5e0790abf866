"""A training job behind a shell goes through an ordinary week."""

import struct
import subprocess
import sys
from pathlib import Path

import pytest

from raftos.testing import Cluster
from tests.aging.clock import clock_variables
from tests.cluster.harness.gateway import RAFTOS
from tests.trees import read, write
from tests.waiting import wait_until

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("project")]

PREEMPTIONS = 25
WEEKEND_S = 63 * 3600
CHECKPOINT_BYTES = 1 << 20
TRAIN = f"""
import array, os, pathlib, random, signal, sys, time

saved = pathlib.Path(os.environ["RAFTOS_CHECKPOINT"], "model")
model = array.array("d", saved.read_bytes() if saved.exists() else bytes({CHECKPOINT_BYTES - 20_000}))
signals = []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
is_disturbed = int(os.environ["RAFTOS_TASK_ATTEMPT"]) <= {PREEMPTIONS + 1}
print(int(model[0]))
for step in range(int(model[0]), 20_000):
    features = random.Random(step).sample(range(1, 500), 5)
    error = sum(model[each] - each % 7 for each in features)
    for each in features:
        model[each] -= 0.01 * error
    model[0] = step + 1
    if signals:
        saved.write_bytes(model)
        os.system("raftos-checkpoint")
        sys.exit(1)
    time.sleep(0.05 * is_disturbed)
evaluation = b"x" * (200 << 20)
time.sleep(3)
pathlib.Path(os.environ["RAFTOS_OUTPUT"], "weights").write_text(repr(model[:500]))
"""


def raftos(line):
    done = subprocess.run([RAFTOS, *line.split()], capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, (line, done.stderr)
    return done.stdout.strip()


def undisturbed_result():
    Path("here").mkdir()
    variables = {"RAFTOS_CHECKPOINT": "here", "RAFTOS_OUTPUT": "here", "RAFTOS_TASK_ATTEMPT": "99"}
    subprocess.run([sys.executable, "train.py"], env=variables, check=True)
    return read("here")


@pytest.fixture
def clock(tmp_path, monkeypatch):
    """The file with the offset of all programs that the test starts."""
    for name, value in clock_variables(tmp_path).items():
        monkeypatch.setenv(name, value)
    return tmp_path / "clock"


def test_result_is_that_of_an_undisturbed_run(clock):
    write({"train.py": TRAIN, "job.sh": "set -e\npython3 train.py\necho trained >&2\n"})
    with Cluster(1, agents=1) as cluster:
        client = cluster.client()
        cores = client.machines.show("n2").capacity["cpu"] / 1000
        options = f"--node n2 --cpu {cores} --memory 128MiB --preemptible --priority 10 --lost-after 20s"
        job = raftos(f"run job.sh --input train.py {options} --keep-logs --detach")
        client.files.mkdir(folder := client.jobs.folder(job))
        raftos(f"fs set {folder} --quota {3 * CHECKPOINT_BYTES}")

        def first_step(attempt):
            def printed():
                pieces = client.tasks.logs(job, attempt=attempt)
                return b"".join(each.data for each in pieces if each.stream == "stdout")

            wait_until(
                f"attempt {attempt}", lambda: client.tasks.show(job).attempt == attempt and printed(), 90
            )
            return int(printed())

        steps = [first_step(1)]
        for attempt in range(2, PREEMPTIONS + 2):
            client.tasks.wait(client.tasks.submit(["true"], where={"node": "n2"}, cpu=cores).id, timeout_s=60)
            steps.append(first_step(attempt))
        assert steps == sorted(set(steps)), "a preemption lost progress"
        assert raftos(f"fs tree {folder}").count(".tar") == 2
        cluster.crash("n2")
        cluster.restart("n2")
        assert "more memory" in client.tasks.wait(job, timeout_s=120).reason
        assert client.jobs.checkpoint(job).attempt >= PREEMPTIONS
        short = client.tasks.wait(client.tasks.submit(["true"]).id).id

        with clock.open("r+b") as file:
            file.write(struct.pack("q", WEEKEND_S))
        wait_until("the short task has expired", lambda: short not in raftos("task ls -o name").split(), 120)
        assert raftos(f"logs {job} --attempt 2") == str(steps[1])
        raftos(f"task retry {job} --memory 512MiB")
        assert raftos(f"run --attach {job} --output-dir out") == str(steps[-1])
    assert read("out") == undisturbed_result()
