"""A cluster for jobs that install libraries. They need a package index, so only `tox -e jobs` runs them."""

import json
import os
import subprocess

import pytest

from tests.cluster.harness.daemons import running_cluster

collect_ignore_glob = [] if os.environ.get("TEST_JOB_LIBRARIES") else ["test_*.py"]


@pytest.fixture(scope="session")
def task_env():
    return {
        name: value
        for name, value in os.environ.items()
        if name.startswith(("UV_INDEX", "UV_DEFAULT_INDEX")) or name.upper().endswith("_PROXY")
    }


@pytest.fixture(scope="session")
def caches(tmp_path_factory):
    return {
        "XDG_CACHE_HOME": str(tmp_path_factory.mktemp("cache")),
        "UV_CACHE_DIR": subprocess.check_output(["uv", "cache", "dir"], text=True).strip(),
    }


@pytest.fixture(scope="session")
def cluster(tmp_path_factory, task_env, caches):
    """Three nodes of one core each, so that the ranks of a group are on different nodes."""
    with running_cluster(tmp_path_factory.mktemp("jobs"), 3) as made:
        for member in made.members:
            made.configure(
                member, resources={"cpu": 1000}, task_env={**task_env, **caches, "GLOO_SOCKET_IFNAME": "lo"}
            )
        made.start()
        made.settle()
        yield made


@pytest.fixture
def run(cluster, project):
    """Runs a job with its outputs in `out`, and returns the JSON that it printed."""

    def run_job(line, *, has_outputs=True):
        download = ["--output-dir", "out"] if has_outputs else []
        ran = cluster.cli("run", *download, "--time-limit", "4m", *line.split())
        assert ran.exit_code == 0, ran.stderr
        return json.loads(ran.stdout)

    return run_job
