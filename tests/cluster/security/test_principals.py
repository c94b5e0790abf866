"""Task credentials, private uids and groups on real daemons."""

import pytest

from raftos.errors import Denied, Unauthorized
from tests.cluster.harness.agents import client_of_token, isolated_agent, needs_root, new_token
from tests.waiting import wait_until

pytestmark = [pytest.mark.timeout(120), pytest.mark.parametrize("idle", [1], indirect=True)]
SMALL = {"cpu": 10}


def first_line(cluster, task):
    wait_until("the task prints", lambda: "\n" in cluster.cli("task", "logs", task).stdout)
    return cluster.cli("task", "logs", task).stdout.splitlines()[0]


def finished(client, task):
    wait_until("the task ends", lambda: client.tasks.show(task).state in {"succeeded", "failed", "cancelled"})
    return client.tasks.show(task)


@pytest.mark.slow
def test_task_credential_is_limited_and_ends_with_its_attempt(cluster):
    with cluster.client() as admin:
        other = admin.tasks.submit(["true"], needs={"gpu": 1}).id
        task = admin.tasks.submit(["sh", "-c", "echo $RAFTOS_TOKEN; exec sleep 100"], access="user").id
        with client_of_token(cluster, first_line(cluster, task)) as inside:
            inside.kv.put("from/task", b"1")
            child = inside.tasks.submit(["true"]).id
            assert admin.tasks.show(child).where == {"isolated": "yes"}
            inside.tasks.cancel(child)
            for refused in (lambda: inside.tasks.cancel(other), inside.access.tokens, inside.access.s3_keys):
                with pytest.raises(Denied):
                    refused()
            admin.tasks.cancel(task)
            finished(admin, task)
            with pytest.raises(Unauthorized):
                inside.kv.put("from/task", b"2")


@needs_root
def test_tasks_of_two_users_cannot_read_or_signal_each_other(cluster, tmp_path):
    tokens = [new_token(cluster, name) for name in ("first", "second")]
    with (
        isolated_agent(cluster, tmp_path / "agent"),
        client_of_token(cluster, tokens[0]) as first,
        client_of_token(cluster, tokens[1]) as second,
    ):
        script = "touch ~/file file; echo $$ $HOME $PWD; exec sleep 100"
        task = first.tasks.submit(["sh", "-c", script], needs=SMALL).id
        pid, home, scratch = first_line(cluster, task).split()
        probes = (f"kill -0 {pid}", f"cat /proc/{pid}/environ", f"cat {home}/file", f"cat {scratch}/file")
        for client, expected in ((first, "succeeded"), (second, "failed")):
            tried = [client.tasks.submit(["sh", "-c", probe], needs=SMALL).id for probe in probes]
            assert [finished(client, each).state for each in tried] == [expected] * 4
        assert cluster.cli("token", "revoke", tokens[0].split("_")[2]).exit_code == 0
        assert finished(second, task).state == "cancelled"


@pytest.mark.nightly
def test_group_gets_the_heads_address_and_is_retried_as_a_whole(cluster, tmp_path):
    script = f"""
        if [ ! -e {tmp_path}/$RAFTOS_TASK_RANK ]; then
            touch {tmp_path}/$RAFTOS_TASK_RANK
            case $RAFTOS_TASK_RANK in 0) exec sleep 100;; 1) sleep 1; exit 1;; esac
        fi
        echo "[\\"$RAFTOS_TASK_HEAD_ADDRESS\\", $RAFTOS_TASK_HEAD_PORT_RPC]" > $RAFTOS_RESULT
    """
    with cluster.client() as client:
        group = client.tasks.submit(
            ["sh", "-c", script], together=3, ports=["rpc"], retries=1, needs=SMALL
        ).id
        assert finished(client, group).states == {"succeeded": 3}
        ranks = client.tasks.show_many([f"{group}.{number}" for number in (1, 2, 3)])
        assert [rank.result for rank in ranks] == [["127.0.0.1", ranks[0].ports["rpc"]]] * 3
