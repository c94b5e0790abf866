"""`status --check-members` in a cluster that tolerates no failure."""

import pytest

from tests.cluster.harness.daemons import running_cluster
from tests.waiting import wait_until


@pytest.mark.slow
def test_two_voters_pass_with_a_warning(tmp_path):
    with running_cluster(tmp_path, 2) as cluster:
        cluster.start()
        cluster.settle()
        wait_until("the check passes", lambda: cluster.cli("status", "--check-members").exit_code == 0)
        assert "fewer than three voters" in cluster.cli("status", "--check-members").stderr
