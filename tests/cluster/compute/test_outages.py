"""Jobs and scheduled flows while their node or the cluster is in trouble."""

import signal
import time
from pathlib import Path

import pytest

from raftos.host.home import Home
from raftos.launcher.api import RETRY_S
from tests.cluster.harness.agents import isolated_agent, needs_root
from tests.cluster.services.instances import one_member
from tests.trees import read, write
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240), one_member, pytest.mark.usefixtures("project")]


def test_finished_job_stores_its_output_after_a_long_outage(cluster):
    wait = f"cd {Path.cwd()}; touch started; until [ -e go ]; do sleep 0.1; done"
    write({"job.sh": f"{wait}; echo done >$RAFTOS_OUTPUT/model"})
    with cluster.client(timeout_s=30) as client:
        job = client.jobs.submit("job.sh", lost_after_s=3600).id
        wait_until("the job runs", Path("started").exists)
        cluster.kill(*cluster.members)
        write({"go": ""})
        time.sleep(RETRY_S + 5)
        cluster.start()
        done = client.tasks.wait(job)
        assert done.state == "succeeded", done
        assert done.attempt == 1, done
        client.jobs.fetch(job, "out")
    assert read("out") == {"model": "done\n"}


@pytest.fixture
def client(cluster, tmp_path):
    write({"flow.toml": '[steps.long]\ncommand = "sleep 999"\nnode = "steps"\nlost-after = "1h"'})
    with isolated_agent(cluster, tmp_path / "steps", "steps"), cluster.client(timeout_s=30) as opened:
        yield opened


def fire(client, node, **options):
    """Start a scheduled flow, and return the tasks of the trigger and of the step."""
    client.triggers.add("flow", flow="flow.toml", cron="@yearly", where={"node": node}, **options)
    wait_until_following(client, task := client.triggers.fire("flow").id, 1)
    return task, client.flows.show(client.flows.list()[0].id).steps[0].task


def wait_until_following(client, task, attempt):
    def is_following():
        shown = client.tasks.show(task)
        assert shown.state != "failed", shown
        is_running = (shown.state, shown.attempt) == ("running", attempt)
        return is_running and b"long: running" in b"".join(each.data for each in client.tasks.logs(task))

    wait_until(f"attempt {attempt} follows the flow", is_following, 60)


def attempts(client, task):
    return [each.state for each in client.tasks.show(task).attempts]


@needs_root
def test_steps_continue_when_the_triggers_task_is_lost(cluster, client, tmp_path):
    as_root = {"RAFTOS_TASK_USER": "root", "RAFTOS_TASK_UID_BASE": "0"}
    with isolated_agent(cluster, tmp_path / "own", "own", **as_root) as agent:
        task, step = fire(client, "own", lost_after_s=10, stop_timeout_s=30)
        agent.send_signal(signal.SIGSTOP)
        try:
            wait_until("the task is lost", lambda: "lost" in attempts(client, task), 60)
        finally:
            agent.send_signal(signal.SIGCONT)
        wait_until_following(client, task, 2)
        assert attempts(client, step) == ["running"]
        Home(tmp_path / "own").supervisor().terminate()
        wait_until_following(client, task, 3)
        assert attempts(client, step) == ["running"]
        client.tasks.cancel(task)
        wait_until("the step is cancelled", lambda: attempts(client, step) == ["cancelled"])


@needs_root
def test_scheduled_flow_outlasts_an_outage_and_ends_at_its_time_limit(cluster, client):
    task, step = fire(client, "n1", time_limit_s=45, stop_timeout_s=2)
    cluster.kill(*cluster.members)
    time.sleep(15)
    cluster.start()
    assert client.tasks.wait(task).exit_code == 124
    wait_until("the step is cancelled", lambda: attempts(client, step) == ["cancelled"])
