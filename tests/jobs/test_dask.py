"""`client.dask` on three nodes. The caller is a process with an environment of its own."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.trees import write
from tests.waiting import wait_until
from tools.markdown import ROOT, blocks

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("project")]
LIBRARIES = ("dask[dataframe,distributed]", "scikit-learn", "s3fs", "pytest", "six==1.15.0")
CALLER = Path(__file__).with_name("dask_caller.py")


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    venv = tmp_path_factory.mktemp("caller")
    subprocess.run(["uv", "venv", "-q", "--python", sys.executable, venv], check=True)
    subprocess.run(["uv", "pip", "install", "-q", "--python", venv, "-e", ROOT, *LIBRARIES], check=True)
    return venv / "bin/python"


def is_idle(cluster):
    with cluster.client() as client:
        unfinished = [task for task in client.tasks.list() if task.state in {"pending", "running"}]
        return not unfinished and not [*client.kv.list(".jobs/admin/dask/")]


@pytest.fixture
def call(cluster, python):
    def run(*arguments):
        with cluster.environment():
            done = subprocess.run([python, *arguments], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done

    yield run
    wait_until("nothing is left", lambda: is_idle(cluster), 120)


def test_manual_example_prints_only_its_result(call):
    write({"example.py": next(blocks(ROOT / "docs/howto/dask.md", "text")).text})
    done = call("example.py")
    assert done.stdout == "332833500\n"
    assert done.stderr == ""


def test_workers_have_the_callers_versions_and_project_and_need_a_certificate(call):
    write({"app/own.py": "VALUE = 7"})
    call(CALLER, "versions_and_tls")


def test_workers_read_and_write_raftos_urls(call):
    call(CALLER, "raftos_urls")


def test_errors_name_their_cause_and_leave_nothing(call):
    write({"broken/dask.py": "raise SystemExit('broken')"})
    call(CALLER, "errors")


def test_scattered_data_has_two_copies_although_a_worker_dies_while_it_is_sent(call):
    call(CALLER, "scatter")


@pytest.mark.parametrize(
    "check", ["copies_on_two_hosts", "overlapping_scatters", "broadcast_loses_all_copies"]
)
def test_scheduler_places_and_keeps_scattered_data(call, check):
    call(CALLER, "in_process", check)


def test_lease_ends_the_cluster_of_a_killed_caller(cluster, python):
    """Two of its five workers have no room, and exit when they get it."""
    with cluster.environment(), subprocess.Popen([python, CALLER, "hold"], stdout=subprocess.PIPE) as caller:
        try:
            assert caller.stdout.readline() == b"3 3\n"
        finally:
            caller.kill()
    wait_until("nothing is left", lambda: is_idle(cluster), 120)


def test_grid_search_and_s3_dataframe_give_local_results_while_a_node_is_killed(cluster, call):
    victim = cluster.members[2]
    try:
        call(CALLER, "kill_node", victim.name, str(victim.pid))
    finally:
        cluster.kill(victim)
        cluster.start(victim)
