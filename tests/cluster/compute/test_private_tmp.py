"""The node setting `task_private_tmp`."""

from pathlib import Path

import pytest

from tests.cluster.conftest import running_cluster
from tests.cluster.harness.agents import needs_root
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(120)


def printed(node, script, *options):
    return node.cli("task", "submit", "--wait", *options, "--", "sh", "-c", script).stdout.split()


def test_task_gets_a_directory_that_ends_with_it(tmp_path):
    with running_cluster(tmp_path, 1) as node:
        node.start()
        node.wait_registered()
        file, mode = printed(node, "mktemp; stat -c %a $TMPDIR; ls -A")
        assert mode == "700"
        wait_until("the directory is removed", lambda: not Path(file).parent.exists(), 30)
        assert printed(node, "echo $TMPDIR", "--env", "TMPDIR=/scratch") == ["/scratch"]


@needs_root
def test_it_can_be_turned_off_and_doctor_then_advises_it(tmp_path):
    with running_cluster(tmp_path, 1) as node:
        node.configure(
            node.members[0],
            task_private_tmp=False,
            task_user="nobody",
            task_uid_base=2_000_000_000,
            task_home_dir=f"{tmp_path}/homes",
        )
        node.start()
        node.wait_registered()
        assert printed(node, "echo ${TMPDIR-unset}") == ["unset"]
        assert "task_private_tmp" in node.cli("doctor").stdout
