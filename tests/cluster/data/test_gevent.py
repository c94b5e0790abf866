"""The blocking client under gevent, each case in a process of its own."""

import os
import subprocess
import sys

import pytest

from raftos.testing import Cluster

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

PROGRAMS = [
    "many_greenlets",
    "django_queries",
    "own_event_loop",
    "forked_workers",
    "interrupt_in_the_loop",
    "real_threads",
    "only_threads_patched",
    "queues_not_patched",
    "first_call_in_the_thread_pool",
    "patched_after_the_import",
    "patched_after_the_first_call",
    "async_client_patched_after_the_import",
]


@pytest.fixture(scope="module")
def libraries(tmp_path_factory):
    folder = tmp_path_factory.mktemp("libraries")
    command = [sys.executable, "-m", "pip", "install", "-q", "--target", folder, "gevent>=24", "django>=5,<6"]
    subprocess.run(command, check=True)
    return folder


@pytest.fixture(scope="module")
def environment(libraries):
    with Cluster(1):
        yield os.environ | {"PYTHONPATH": str(libraries)}


@pytest.mark.parametrize("program", PROGRAMS)
def test_program_ends_without_an_error(environment, program):
    command = [sys.executable, "-m", "tests.cluster.data.gevent_program", program]
    ran = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=90, check=False)
    assert ran.stderr == ""
    assert ran.returncode == 0
