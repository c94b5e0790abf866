"""A preemptible training job on a real agent gives way to an urgent one."""

import json
from contextlib import ExitStack

import pytest

from tests.cluster.compute.agent_nodes import Spot, cluster
from tests.cluster.harness.agents import needs_root
from tests.waiting import wait_until

__all__ = ["cluster"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300), needs_root]

STOP_TIMEOUT_S = 4
TRAIN = """
saved=$RAFTOS_CHECKPOINT/epoch
if [ -e $saved ]; then echo "resumed at $(cat $saved)"; exit; fi
trap 'sleep 1; echo 7 > $saved; raftos-checkpoint; echo saved; exit 0' TERM
echo training
sleep 600 & wait
"""


@pytest.mark.parametrize("is_default", [False, True])
def test_training_resumes_and_its_output_outlives_the_agent(cluster, tmp_path, is_default):
    def run(script, *options):
        (file := tmp_path / "job.sh").write_text(script)
        ran = cluster.cli("run", str(file), "--node", spot.name, "--cpu", cores, *options, "-d", "-o", "json")
        assert ran.exit_code == 0, ran.stderr
        return json.loads(ran.stdout)["id"]

    with ExitStack() as stack:
        spot = Spot(cluster, tmp_path, stack)
        tasks, no = spot.client.tasks, "" if is_default else "no-"
        cores = str(
            next(each for each in spot.client.machines.list() if each.name == spot.name).capacity["cpu"]
            / 1000
        )
        assert (
            f"preemptible: {'yes' if is_default else 'no'}"
            in cluster.cli("task", "defaults", f"--{no}preemptible").stdout
        )
        options = ("--priority", "10", "--keep-logs", "--losses", "0", "--stop-timeout", f"{STOP_TIMEOUT_S}s")
        training = run(TRAIN, *options, *() if is_default else ("--preemptible",))
        wait_until("it trains", lambda: "training" in cluster.cli("logs", training).stdout, 60)
        urgent = run("sleep 2")
        wait_until("the urgent job runs", lambda: tasks.show(urgent).attempts, 60)
        shown = tasks.show(urgent)
        print("the urgent job waited for", shown.since_ms - shown.created_ms, "ms")
        done = tasks.wait(training)
        assert done.state == "succeeded"
        assert tasks.wait(urgent).state == "succeeded"
        assert [each.reason for each in done.attempts] == [f"preempted by task {urgent}", None]
        assert f"preempted by task {urgent}" in cluster.cli("task", "show", training).stdout
        spot.remove()
        assert cluster.cli("logs", training).stdout == "resumed at 7\n"
        assert cluster.cli("logs", training, "--previous").stdout == "training\nsaved\n"
