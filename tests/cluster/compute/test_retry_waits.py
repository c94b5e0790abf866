"""The waits of retries on real nodes, as the command line shows and ends them."""

import pytest

from tests.cluster.harness.daemons import running_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120)]

FAILS_ONCE = ["sh", "-c", '[ "$RAFTOS_TASK_ATTEMPT" -gt 1 ] || { echo no disk >&2; exit 3; }']


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Two nodes, of which one is full."""
    with running_cluster(tmp_path_factory.mktemp("cluster"), 2) as made:
        made.start()
        with made.client() as client:
            for member in made.members:
                client.tasks.wait(client.tasks.submit(["true"], where={"node": member.name}).id)
            capacity = client.machines.show(made.members[0].name).capacity
            long = client.tasks.submit(["sleep", "600"], needs={"cpu": capacity["cpu"]})
            wait_until("the long task runs", lambda: client.tasks.show(long.id).state == "running")
            yield made
            client.tasks.cancel(long.id)


@pytest.mark.parametrize(
    ("delay_s", "text"), [(3_600, "when its backoff ends at 2"), (None, "waits for another node until 2")]
)
def test_show_explains_the_wait_and_retry_ends_it(cluster, delay_s, text):
    with cluster.client() as client:
        task = client.tasks.submit(FAILS_ONCE, retries=1, retry_delay_s=delay_s).id
        wait_until("the wait is shown", lambda: text in cluster.cli("task", "show", task).stdout)
        assert "no disk (exit code 3)" in cluster.cli("task", "show", task).stdout
        cluster.cli("task", "retry", task)
        assert client.tasks.wait(task, timeout_s=30).state == "succeeded"


def test_scheduled_run_waits_only_until_the_next_occurrence(cluster):
    with cluster.client() as client:
        client.triggers.add("report", FAILS_ONCE, cron="*/3 * * * * *", retries=1)
        wait_until("a run succeeds", lambda: list(client.tasks.list(name="report", state="succeeded")))
        client.triggers.remove("report")
