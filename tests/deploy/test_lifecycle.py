"""One Helm release goes through the manual's procedures, under an application and Prometheus.

RAFTOS_LIFECYCLE_SEED       decides the order, and which steps begin with a member down
RAFTOS_LIFECYCLE_STEPS      runs these steps instead, such as "restart grow:raftos-0"
RAFTOS_LIFECYCLE_COMMIT     uses this commit's chart and manual instead of the working tree's
"""

import os
import shutil
import time
from contextlib import ExitStack

import pytest

from tests.deploy.containers import LAST_RELEASE, ROOT
from tests.deploy.lifecycle.release import Release
from tests.deploy.lifecycle.steps import Life, plan
from tests.deploy.manual import DIAGNOSIS, nodes, request_less_cpu

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]
GATE_SEED = "27797"
"""It rolls back to both charts, grows the volumes after a restart, and restores after a rotation."""


@pytest.fixture
def release(tmp_path, request):
    with nodes(tmp_path, request.config.cache.mkdir("debian"), releases=[LAST_RELEASE], count=1) as cluster:
        if commit := os.environ.get("RAFTOS_LIFECYCLE_COMMIT"):
            shutil.rmtree(tmp_path / "deploy/helm")
            cluster.run(f"git archive {commit} deploy/helm docs/operations | tar -x -C {tmp_path}", ROOT)
            request_less_cpu(tmp_path)
        yield Release(cluster, (tmp_path if commit else ROOT) / "docs/operations")
        print(cluster.tried(DIAGNOSIS).stdout)


def test_each_step_keeps_the_application_working_or_is_rejected(release):
    seed = int(os.environ.get("RAFTOS_LIFECYCLE_SEED", GATE_SEED))
    steps = os.environ.get("RAFTOS_LIFECYCLE_STEPS", "").split() or plan(seed)
    print("steps:", *steps)
    with ExitStack() as stack:
        life = Life(release, stack)
        for step in steps:
            print(time.strftime("%X"), step, flush=True)
            life.take(step)
        life.check_clients()
