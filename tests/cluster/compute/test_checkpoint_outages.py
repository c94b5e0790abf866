"""`raftos-checkpoint` while members crash."""

from pathlib import Path

import pytest

from raftos.testing import Cluster
from tests.trees import read, write
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300), pytest.mark.usefixtures("project")]

JOB = """
set -e
[ $RAFTOS_TASK_ATTEMPT = 1 ] || exec cp $RAFTOS_CHECKPOINT/step $RAFTOS_RESULT
for step in $(seq 100000); do
    echo $step | tee $RAFTOS_CHECKPOINT/step >> $RAFTOS_OUTPUT/rows
    raftos-checkpoint
    echo $step >> $1/returned
    [ ! -e $1/fail ] || exit 1
done
"""


def test_calls_outlast_a_crashed_leader_and_an_outage():
    def returned():
        return Path("returned").read_text().count("\n")

    def wait_for_calls():
        count = returned()
        wait_until("more calls return", lambda: returned() > count + 5, 90)

    write({"job.sh": JOB, "returned": ""})
    with Cluster(3, agents=1) as cluster:
        client = cluster.client(timeout_s=60)
        job = client.jobs.submit("job.sh", [Path.cwd()], where={"node": "n4"}, retries=1, lost_after_s=200).id
        wait_for_calls()
        crashed = cluster.crash("leader")
        wait_for_calls()
        cluster.crash("leader")
        cluster.restart(crashed)
        wait_for_calls()
        Path("fail").touch()
        done = client.tasks.wait(job, timeout_s=90)
        client.jobs.fetch(job, "out")
    assert (done.attempt, done.result) == (2, returned())
    assert read("out")["rows"] == read(".")["returned"]
