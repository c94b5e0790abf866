"""Whatever runs overlap, fail or are repeated, a last `--update` leaves the folder of one fresh run."""

import asyncio
import random
from contextlib import suppress
from pathlib import Path

import pytest

from raftos import AsyncClient, Client
from raftos.errors import Conflict
from raftos.state.domains.tasks import Submit, Submitted
from raftos.state.domains.tasks.list_types import GetDefinition, TaskDefinition
from tests.compat.releases import CURRENT
from tests.trees import write

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900), pytest.mark.usefixtures("project")]

STEPS = 40
MAX_WAITING = 3
WAIT_S = 180
SCRIPT = """
gate={gates}/${{RAFTOS_TASK_ID%.*}}
until [ -s $gate ]; do sleep 0.2; done
[ $(cat $gate) = open ] || exit 1
for part in $(seq $(cat $1)); do echo {edition} $(cat $1) $2 > $RAFTOS_OUTPUT/${{1##*/}}-$2-$part; done
"""
"""An input has the number of its outputs. Each job waits for its gate, which can also make it fail."""


class History:
    def __init__(self, seed, home, monkeypatch):
        self.random = random.Random(seed)
        self.home = home
        self.monkeypatch = monkeypatch
        monkeypatch.setenv("RAFTOS_HOME", str(home))
        self.gates = Path("gates").absolute()
        self.gates.mkdir()
        self.waiting = []
        self.ended = []
        self.argument = "x"
        self.cli("dev", "start", "--detach")
        self.client = Client(timeout_s=60)
        self.edit_script()
        for name in "abc":
            self.client.files.put(f"/in/{name}", b"2")

    def cli(self, *arguments):
        return CURRENT.cli(*arguments, home=self.home)

    def edit_input(self):
        self.client.files.put(f"/in/{self.random.choice('abcd')}", self.random.choice("0123").encode())

    def edit_script(self):
        write({"job.sh": SCRIPT.format(gates=self.gates, edition=self.random.choice("pq"))})

    def edit_argument(self):
        self.argument = self.random.choice("xy")

    def submit(self, folder="/out", **options):
        job = self.client.jobs.submit(
            "job.sh", ["{}", self.argument], each_file="/in/*", output_to=folder, cpu=0.01, **options
        )
        self.waiting.append(job.id)
        return job

    def run(self):
        self.submit()

    def update(self):
        self.submit(update=True)

    def end(self, outcome="open", job=None):
        if self.waiting:
            job = job or self.random.choice(self.waiting)
            (self.gates / job).write_text(outcome)
            self.client.tasks.wait(job, timeout_s=WAIT_S)
            self.waiting.remove(job)
            self.ended.append(job)

    def fail(self):
        self.end("closed")

    def cancel(self):
        if self.waiting:
            job = self.random.choice(self.waiting)
            with suppress(Conflict):
                self.client.tasks.cancel(job)
            self.end(job=job)

    def retry(self):
        if self.ended:
            job = self.random.choice(self.ended)
            with suppress(Conflict):
                (self.gates / job).write_text("")
                self.client.tasks.retry(job)
                self.ended.remove(job)
                self.waiting.append(job)

    def copy(self):
        """As the HTTP API allows: the old inputs under a new id."""

        async def submit_copy(job):
            async with AsyncClient() as client:
                found = await client._core.query(GetDefinition(job), TaskDefinition)
                return await client._core.command(Submit(found.spec, items=tuple(found.items)), Submitted)

        if self.ended:
            self.waiting.append(asyncio.run(submit_copy(self.random.choice(self.ended))).id)

    def kill_leader(self):
        leader = self.client.status().leader
        self.cli("dev", "kill", leader)
        self.cli("dev", "restart", leader)

    def restore(self):
        """The backup has the records, and the waiting jobs, which run again in the new cluster."""
        before = self.plan()
        self.cli("backup", "create", Path("backup").absolute())
        for job in self.waiting:  # Their processes would outlive the old cluster.
            with suppress(Conflict):
                self.client.tasks.cancel(job)
        self.close()
        self.home /= "restored"
        self.monkeypatch.setenv("RAFTOS_HOME", str(self.home))
        self.cli("backup", "restore", Path("backup").absolute(), "--detach")
        self.client = Client(timeout_s=60)
        assert self.plan() == before
        self.cli("quota", "set", "tasks.scheduling", "1")

    def plan(self):
        return self.client.jobs.plan("job.sh", ["{}", self.argument], each_file="/in/*", output_to="/out")

    def close(self):
        self.client.close()
        CURRENT.cli("dev", "stop", home=self.home, check=False)

    def contents(self, folder):
        return {
            each.name: self.client.files.cat(f"{folder}/{each.name}") for each in self.client.files.ls(folder)
        }


@pytest.mark.parametrize("seed", range(3))
def test_last_update_leaves_the_folder_of_a_fresh_run(seed, tmp_path, monkeypatch):
    history = History(seed, tmp_path / "home", monkeypatch)
    try:
        edits = [history.edit_input, history.edit_input, history.edit_script, history.edit_argument]
        runs = [history.run, history.update, history.update, history.retry, history.copy]
        ends = [history.end, history.end, history.fail, history.cancel]
        steps = history.random.choices([*edits, *runs, *ends], k=STEPS)
        for fault in (history.kill_leader, history.restore):
            steps.insert(history.random.randrange(10, STEPS), fault)
        for step in steps:
            print(step.__name__)
            step()
            if len(history.waiting) > MAX_WAITING:
                history.end()

        history.end(job=history.submit(update=True).id)
        history.ended.pop()
        for _ in range(4):
            history.retry()
            history.copy()
        while history.waiting:  # These have listed their inputs earlier, and end later.
            history.end()
        history.end(job=history.submit("/fresh").id)
        assert history.contents("/out") == history.contents("/fresh")
        assert history.submit(update=True).count == 0
    finally:
        history.close()
