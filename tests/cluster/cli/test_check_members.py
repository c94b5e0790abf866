"""`status --check-members` in a cluster that tolerates no failure."""

import pytest

from tests.cluster.harness.daemons import running_cluster
from tests.waiting import wait_until


@pytest.mark.slow
def test_two_voters_fail_the_check(tmp_path):
    with running_cluster(tmp_path, 2) as cluster:
        cluster.start()
        cluster.settle()
        with cluster.client() as client:
            wait_until("nothing else blocks", lambda: client.status().blockers == [])
        checked = cluster.cli("status", "--check-members")
        assert checked.exit_code == 1
        assert "with two voters" in checked.stderr
        assert cluster.cli("status", "--check").exit_code == 0


@pytest.mark.slow
def test_only_voter_passes_with_a_warning(tmp_path):
    with running_cluster(tmp_path, 1) as cluster:
        cluster.start()
        wait_until("the check passes", lambda: cluster.cli("status", "--check-members").exit_code == 0)
        assert "the only voter" in cluster.cli("status", "--check-members").stderr
