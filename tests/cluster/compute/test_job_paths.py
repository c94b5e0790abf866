"""The paths and times that a job finds when it resumes on a local cluster."""

import os
from pathlib import Path

import pytest

from tests.cluster.harness.daemons import running_cluster
from tests.trees import read, write
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300), pytest.mark.usefixtures("project")]

REPORT = """
seen=$(realpath . $RAFTOS_OUTPUT $RAFTOS_CHECKPOINT; stat -c %y job.sh in in/data)
echo "$seen" > $RAFTOS_CHECKPOINT/$RAFTOS_TASK_ATTEMPT
[ $RAFTOS_TASK_ATTEMPT = 1 ] && raftos-checkpoint && sleep 200
cp $RAFTOS_CHECKPOINT/* $RAFTOS_OUTPUT
"""


def start_first_attempt(client, **options):
    write({"job.sh": REPORT, "in/data": ""})
    for time_s, name in enumerate(["job.sh", "in", "in/data"], 1_700_000_000):
        os.utime(name, (time_s, time_s))
    job = client.jobs.submit("job.sh", **options).id
    wait_until("it has a checkpoint", lambda: getattr(client.jobs.checkpoint(job), "attempt", None), 60)
    return job


@pytest.mark.parametrize("options", [{"inputs": ["in"]}, {"project": "."}], ids=["inputs", "project"])
def test_retried_job_has_the_same_paths_and_input_times(node, options):
    with node.client() as client:
        job = start_first_attempt(client, **options)
        client.tasks.cancel(job)
        client.tasks.wait(job)
        client.tasks.retry(job)
    ran = node.cli("run", "--attach", job, "--output-dir", "out")
    assert "another path" not in ran.stderr
    assert read("out")["1"] == read("out")["2"]
    work, _, _, *times = read("out")["1"].splitlines()
    assert times[0] < times[1] < times[2]
    wait_until("it is removed", lambda: not any(Path(work).parents[1].iterdir()))


@pytest.mark.parametrize("is_held", [False, True])
def test_job_keeps_its_path_on_another_node_unless_the_lost_attempt_holds_it(tmp_path_factory, is_held):
    with running_cluster(tmp_path_factory.mktemp("cluster"), 3) as cluster:
        cluster.start()
        cluster.wait_registered()
        cluster.settle()
        with cluster.client(timeout_s=30) as client:
            job = start_first_attempt(client, inputs=["in"], lost_after_s=15)
            lost = cluster.dev.named(client.tasks.show(job).node)
            if is_held:
                cluster.pause(lost)
            else:
                cluster.dev.crash(lost)
            client.tasks.wait(job, timeout_s=120)
        for words in (["--output-dir", "out"], []):
            ran = cluster.cli("run", "--attach", job, "--need", "1", *words)
            assert ("another path" in ran.stderr) == is_held
        assert (read("out")["1"] != read("out")["2"]) == is_held
        assert ("another path" in cluster.cli("task", "show", job).stdout) == is_held
        work = Path(read("out")["1"].splitlines()[0])
        if is_held:
            assert work.exists()
            cluster.resume(lost)
        wait_until("it is removed", lambda: not work.exists())


def test_root_is_locked_against_the_cleaning_of_temporary_files(node):
    write({"job.sh": "flock --nonblock --conflict-exit-code 9 ../.. true"})
    assert node.cli("run", "job.sh").exit_code == 9
