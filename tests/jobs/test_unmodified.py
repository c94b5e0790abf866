"""Programs that store paths and times go through a preemption, a crashed host and a time limit.

Each agent has its own /var/tmp, and runs tasks as other users.
"""

import sys
import tempfile
import time
from contextlib import chdir
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import pytest

from raftos.agent.teardown import kill_node
from raftos.host.home import Home
from tests.cluster.harness.agents import isolated_agent, needs_root
from tests.cluster.harness.daemons import running_cluster
from tests.trees import read
from tests.waiting import wait_until

pytestmark = [needs_root, pytest.mark.timeout(900)]

PYTHON = f"PYTHONPATH=/var/tmp/libraries /usr/bin/python3.{sys.version_info.minor}"
"""The task users may be unable to reach this environment and its interpreter."""
PROGRAMS = {
    "lightning": f"{PYTHON} best_model.py",
    "joblib": f"{PYTHON} cached.py",
    "make": "make -j2",
    "link": "sh latest_link.sh",
}
BOOT = """
mount -t tmpfs -o mode=1777 host /var/tmp
mkdir /var/tmp/libraries
mount --bind -o ro "$0" /var/tmp/libraries
exec "$@"
"""
TIME_LIMIT_S = 150
"""It limits every attempt, and Lightning can take over a minute to start on a busy host."""
WAIT_S = 330
COPY_S = 8
"""Several intervals of the periodic copy, so that it has what the programs saved last."""


class Outcome(NamedTuple):
    outputs: dict[str, str]
    steps: list[tuple[int, str]]
    """Each step that was computed, with its node."""
    exit_codes: list[int | None]
    path_changed: bool


class Batch:
    """One job of each program."""

    def __init__(self, client, records, *, is_held):
        self._client = client
        self._records = records
        self._jobs = {name: self._submit(name, is_held) for name in PROGRAMS}

    def _submit(self, name, is_held):
        Path("job.sh").write_text(PROGRAMS[name])
        return self._client.jobs.submit(
            "job.sh",
            inputs=list(Path(__file__).with_name("unmodified").iterdir()),
            env={"RECORDS": str(self._records), "HELD": "1" if is_held else ""},
            auto_checkpoint=name in {"joblib", "make"},
            checkpoint_interval_s=1,
            cpu=0.1,
            priority=10,
            preemptible=True,
            retries=1,
            lost_after_s=20,
            time_limit_s=TIME_LIMIT_S,
        ).id

    def wait_until_held(self, attempt):
        for name, job in self._jobs.items():
            wait_until(f"{name} is held", (self._records / f"{job}-held-{attempt}").exists, WAIT_S)
        time.sleep(COPY_S)

    def outcomes(self):
        return {name: self._outcome(job) for name, job in self._jobs.items()}

    def _outcome(self, job):
        done = self._client.tasks.wait(job, timeout_s=WAIT_S)
        assert done.state == "succeeded", b"".join(
            each.data for each in self._client.tasks.logs(job)
        ).decode()
        self._client.jobs.fetch(job, job)
        lines = map(str.split, (self._records / job).read_text().splitlines())
        checkpoint = self._client.jobs.checkpoint(job)
        return Outcome(
            outputs=read(job),
            steps=sorted((int(step), node) for step, node in lines),
            exit_codes=[each.exit_code for each in done.attempts],
            path_changed=bool(checkpoint and checkpoint.path_changed),
        )


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """The outcomes of the undisturbed and the disturbed jobs."""
    folder = tmp_path_factory.mktemp("hosts")
    libraries = Path(find_spec("lightning").origin).parents[1]
    host = {"wrapper": ["unshare", "--mount", "sh", "-ec", BOOT, libraries]}
    with (
        running_cluster(tmp_path_factory.mktemp("cluster"), 1) as cluster,
        tempfile.TemporaryDirectory() as records,
        chdir(tmp_path_factory.mktemp("project")),
    ):
        Path(records).chmod(0o1777)
        cluster.configure(cluster.members[0], tasks=False)
        cluster.start()
        cluster.settle()
        with cluster.client() as client, isolated_agent(cluster, folder / "a", "a", **host) as first:
            undisturbed = Batch(client, Path(records), is_held=False).outcomes()
            batch = Batch(client, Path(records), is_held=True)
            batch.wait_until_held(1)
            client.tasks.submit(["true"], cpu=client.machines.show("a").capacity["cpu"] / 1000)
            batch.wait_until_held(2)
            kill_node(Home(folder / "a").data, first.pid)
            with isolated_agent(cluster, folder / "b", "b", **host):
                return {"undisturbed": undisturbed, "disturbed": batch.outcomes()}


@pytest.mark.parametrize("program", PROGRAMS)
def test_outputs_are_those_of_an_undisturbed_run(runs, program):
    assert runs["disturbed"][program].exit_codes == [None, None, 124, 0]
    assert runs["undisturbed"][program].outputs
    assert runs["disturbed"][program].outputs == runs["undisturbed"][program].outputs


@pytest.mark.parametrize("program", PROGRAMS)
def test_no_step_is_repeated_on_either_host(runs, program):
    assert runs["disturbed"][program].steps == list(enumerate("aaaaaabbbbbb"))
    assert not runs["disturbed"][program].path_changed


def test_best_model_is_from_the_first_attempt(runs):
    assert runs["disturbed"]["lightning"].outputs["best"].startswith("epoch=2-")
