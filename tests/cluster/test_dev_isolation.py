"""No process of a test cluster, or of a local cluster, reaches the developer's own cluster by accident."""

import shlex
import shutil
import subprocess

import pytest

from raftos.client import contexts
from raftos.testing import Cluster
from tests.compat.releases import CURRENT
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

RAFTOS = str(CURRENT.bin / "raftos")
STATE = ".local/state/raftos"


def cli(line):
    return subprocess.run(
        [RAFTOS, *shlex.split(line)], capture_output=True, text=True, check=False, timeout=120
    )


@pytest.fixture
def real(tmp_path):
    """A client of the developer's cluster, which is current in the home directory `tmp_path`."""
    with Cluster(1) as cluster:
        (tmp_path / STATE).mkdir(parents=True)
        shutil.copy(contexts.contexts_file(), tmp_path / STATE)
        client = cluster.client(timeout_s=60)
        client.kv.put("owner", "developer")
        yield client


def output_of(starter, command, user_home):
    """Run a raftos command on a node as the developer, and return what it prints."""
    script = user_home / "script.sh"
    script.write_text(f"export HOME={user_home}; cd; {RAFTOS} {command} >draft 2>&1; mv draft output")
    started = cli(starter.format(script))
    assert started.returncode == 0, started.stderr
    output = user_home / "output"
    wait_until("the command has ended", output.exists, 60)
    return output.rename(user_home / "read").read_text()


def test_work_of_a_test_cluster_needs_access(real, tmp_path):
    with Cluster(1, agents=1) as cluster:
        cli("dev restart 1 --timeout 60").check_returncode()
        output_of("task submit --access user -- sh {}", "kv put owner test", tmp_path)
        output_of("run {} --access none", "kv put owner job", tmp_path)
        output_of("task submit -- sh {}", "kv put owner task --context dev", tmp_path)
        for starter in (
            "task submit --node n1 -- sh {}",
            "task submit --node n2 -- sh {}",
            "service run writer --check none -- sh -c 'sh {}; sleep 300'",
        ):
            assert "--access" in output_of(starter, "kv put owner task", tmp_path), starter
        for starter in ("exec n2 -- sh {}", "service run a --check 'sh {}' --check-timeout 30s -- sleep 300"):
            assert contexts.NO_CLUSTER in output_of(starter, "kv put owner task", tmp_path), starter
        assert cluster.client().kv.get("owner").value == b"test"
    assert real.kv.get("owner").value == b"developer"


def test_task_cannot_fill_in_a_cluster_from_a_dotenv_file():
    with Cluster(1):
        variables = cli("exec n1 -- env").stdout.splitlines()
        assert "RAFTOS_ENDPOINTS=" in variables
        assert "RAFTOS_TOKEN=" in variables


@pytest.mark.parametrize("has_own_home", [False, True])
def test_tasks_of_a_second_local_cluster_ignore_the_current_context(real, tmp_path, has_own_home):
    submit = "task submit --context blue -- sh {}"
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("RAFTOS_TEST_HOME", raising=False)
        patch.setenv("RAFTOS_HOME", str(tmp_path / ("other" if has_own_home else STATE)))
        try:
            cli("dev start --context blue --nodes 1 --detach --timeout 60").check_returncode()
            if has_own_home:
                assert "--access" in output_of(submit, "kv put owner blue", tmp_path)
            else:
                cli("context use dev").check_returncode()
                output_of(submit, "kv put owner blue", tmp_path)
                assert cli("kv get owner --context blue").stdout == "blue\n"
                assert output_of(submit, "kv get owner", tmp_path) == "blue\n"
            assert output_of(submit, "kv get owner --context dev", tmp_path) == "developer\n"
        finally:
            cli("dev stop --context blue")
    assert real.kv.get("owner").value == b"developer"
