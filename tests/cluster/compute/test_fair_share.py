"""Fair share and `raftos policy limit`, with real daemons and tasks."""

import json
import os

import pytest

from raftos.errors import LimitReached
from tests.cluster.harness.agents import client_of_token, isolated_agent, new_token
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(180),
    pytest.mark.skipif(os.geteuid() != 0, reason="an isolated agent needs root"),
    pytest.mark.parametrize("idle", [1], indirect=True),
]
ON_AGENT = {"where": {"node": "agent"}}


def test_users_take_turns_within_their_limits(cluster, tmp_path):
    def waits_for(client, task, words):
        wait_until(f"it waits for {words}", lambda: words in (client.tasks.show(task.id).waits_for or ""))

    with (
        isolated_agent(cluster, tmp_path / "agent"),
        client_of_token(cluster, new_token(cluster, "ann")) as ann,
        client_of_token(cluster, new_token(cluster, "bob")) as bob,
    ):
        array = ann.tasks.submit(["sleep", "600"], count=5_000, **ON_AGENT)
        wait_until("the node is full", lambda: "running" in ann.tasks.show(array.id).states)
        late = bob.tasks.submit(["true"], **ON_AGENT)
        waits_for(bob, late, "its position in the queue is 1")
        ann.tasks.cancel(f"{array.id}.1")
        wait_until("the late task has run", lambda: bob.tasks.show(late.id).state == "succeeded")

        cluster.cli("policy", "limit", "unrestricted", "--cpu", "1")
        limited = cluster.cli("policy", "limit", "unrestricted", "--queued", "10", "-o", "json")
        assert json.loads(limited.stdout) == {"cpu": 1_000, "queued": 10}
        assert "10 queued" in cluster.cli("policy", "ls").stdout
        assert cluster.cli("policy", "limit", "missing").exit_code == 3
        waits_for(ann, array, "the policy unrestricted allows 1 cores")
        with pytest.raises(LimitReached, match="unrestricted"):
            ann.tasks.submit(["true"])
        assert "no limits" in cluster.cli("policy", "limit", "unrestricted", "--reset").stdout

        principal = ann.access.dependents().principal
        cluster.cli("policy", "detach", "unrestricted", principal)
        waits_for(ann, array, "the grant `tasks`")
        cluster.cli("policy", "attach", "unrestricted", principal)
        ann.tasks.cancel(array.id)
