"""`$RAFTOS_CHECKPOINT` on real daemons."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.harness.daemons import wait_until
from tests.trees import read, write

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300), pytest.mark.usefixtures("project")]

TRAIN = """
import json, os, random, time
from pathlib import Path

saved, attempt = Path(os.environ["RAFTOS_CHECKPOINT"], "state"), int(os.environ["RAFTOS_TASK_ATTEMPT"])
first, weight, bias = json.loads(saved.read_text()) if saved.exists() else (0, 0.0, 0.0)
for epoch in range(first, 30):
    x = random.Random(epoch).random()
    error = weight * x + bias - (3 * x + 1)
    weight, bias = weight - error * x / 2, bias - error / 2
    saved.with_suffix(".part").write_text(json.dumps([epoch + 1, weight, bias]))
    saved.with_suffix(".part").replace(saved)
    if epoch + 1 == 10 * attempt < 30:
        time.sleep(999)  # Until the node is killed.
Path(os.environ["RAFTOS_OUTPUT"], "weights").write_text(repr((weight, bias)))
print(first, file=open(os.environ["RAFTOS_RESULT"], "w"))
"""


def test_training_resumes_after_its_node_is_killed_twice(cluster):
    write({"train.py": TRAIN})
    Path("here").mkdir()
    local = {"RAFTOS_CHECKPOINT": "here", "RAFTOS_OUTPUT": "here", "RAFTOS_RESULT": os.devnull}
    subprocess.run([sys.executable, "train.py"], env={**local, "RAFTOS_TASK_ATTEMPT": "3"}, check=True)
    cluster.settle()
    with cluster.client() as client:
        job = client.jobs.submit("train.py", env={"RAFTOS_CHECKPOINT_INTERVAL_S": "0.2"}, lost_after_s=10).id
        for attempt in (1, 2):
            stored = f"{client.jobs.folder(job)}/{job}/{attempt}/checkpoint/files.tar"

            def is_stored(stored=stored, attempt=attempt):
                assert client.tasks.show(job).state != "failed"
                return client.files.version(stored) and b"[%d, " % (10 * attempt) in client.files.cat(stored)

            wait_until("the checkpoint is stored", is_stored, 90)
            [member] = [each for each in cluster.members if each.name == client.tasks.show(job).node]
            cluster.kill(member)
            wait_until("it is lost", lambda attempt=attempt: client.tasks.show(job).attempt > attempt, 90)
            cluster.start(member)
        done = client.tasks.wait(job)
        client.jobs.fetch(job, "out")
    assert (done.attempt, done.result) == (3, 20)
    assert read("out") == {"weights": read("here")["weights"]}


@pytest.mark.parametrize("access", ["user", "none"])
def test_checkpoint_is_stored_on_failure_but_not_after_a_kill(node, access):
    script = """
        cd $RAFTOS_CHECKPOINT
        case $RAFTOS_TASK_ATTEMPT in
            1) mkdir a empty; echo 'echo 1' > a/w; chmod +x a/w; ln -s a latest; exit 1;;
            2) echo torn > a/w; kill -9 $$;;
            3) [ -d empty ] && latest/w > $RAFTOS_RESULT;;
        esac
    """
    write({"job.sh": script})
    ran = node.cli("run", "job.sh", "--retries", "2", "--access", access, "-o", "json")
    done = json.loads(ran.stdout)
    assert (ran.exit_code, done["result"], done["where"]["launcher_v2"]) == (0, 1, "yes"), ran.stdout
    with node.client() as client:
        folder = f"{client.jobs.folder(done['id'])}/{done['id']}/1/checkpoint"
        assert client.files.status(folder).keep_ms == 0


def test_checkpoint_that_is_saved_on_the_stop_signal_is_stored(node):
    script = """
        cp $RAFTOS_CHECKPOINT/n $RAFTOS_RESULT && exit
        trap 'echo 7 > $RAFTOS_CHECKPOINT/n; exit 0' TERM
        sleep 200 & wait
    """
    write({"job.sh": script})
    ran = node.cli("run", "job.sh", "--retries", "1", "--time-limit", "5s", "-o", "json")
    assert (ran.exit_code, json.loads(ran.stdout)["result"]) == (0, 7)
