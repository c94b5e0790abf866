"""`logs` names a node that has just died, and not the member that relays the request."""

from contextlib import ExitStack

import pytest

from raftos.errors import OutcomeUnknown
from tests.cluster.compute.agent_nodes import Spot
from tests.cluster.harness.agents import needs_root
from tests.cluster.harness.daemons import running_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240), needs_root]


def test_error_names_the_node_before_and_after_it_is_marked_down(tmp_path):
    with running_cluster(tmp_path, 1) as cluster, ExitStack() as stack:
        cluster.start()
        cluster.wait_registered()
        spot = Spot(cluster, tmp_path, stack)
        task = spot.run("echo begun; sleep 600", lost_after_s=600)
        wait_until("it runs", lambda: list(spot.client.tasks.logs(task)))
        spot.kill()
        with cluster.client(timeout_s=1) as client, pytest.raises(OutcomeUnknown):
            list(client.tasks.logs(task))
        for timeout in ("3s", "10s"):
            done = cluster.cli("logs", task, "--timeout", timeout)
            assert done.exit_code == 5
            assert spot.name in done.stderr
            assert "no member" not in done.stderr
