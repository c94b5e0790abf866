"""Real agents that a test can restart, copy or kill, and a cluster for them."""

import os
import shutil
import subprocess
from contextlib import suppress

import pytest

from raftos.agent.teardown import stop_tasks
from raftos.config import load_agent, task_directories
from raftos.errors import NotFound
from tests.cluster.harness.daemons import running_cluster
from tests.compat.releases import CURRENT
from tests.waiting import wait_until

AS_ROOT = {"RAFTOS_TASK_USER": "root", "RAFTOS_TASK_UID_BASE": "0"}


class Node:
    """A prepared agent directory, `original`, and its copies."""

    def __init__(self, cluster, folder, stack):
        self.folder, self.name, self._stack = folder, f"a{os.urandom(3).hex()}", stack
        self.client = stack.enter_context(cluster.client(timeout_s=30))
        where = ("--endpoint", cluster.members[0].endpoint, "--data-dir", str(folder / "original"))
        assert cluster.cli("start", "--agent", "--prepare", "--name", self.name, *where).exit_code == 0
        for each in task_directories(load_agent(folder / "original/member.json")):
            stack.callback(shutil.rmtree, each, ignore_errors=True)

    def copy(self):
        subprocess.run(["cp", "-a", "original", "copy"], cwd=self.folder, check=True)
        file = self.folder / "copy/member.json"
        file.write_text(file.read_text().replace("/original/", "/copy/"))

    def start(self, which="original", wrapper=(), variables=AS_ROOT, release=CURRENT, **more):
        with (self.folder / f"{which}.log").open("ab") as log:
            command = [
                *wrapper,
                release.bin / "python",
                "-m",
                "raftos",
                "--config",
                self.folder / which / "member.json",
            ]
            process = subprocess.Popen(
                command, cwd=self.folder, env=os.environ | variables | more, stdout=log, stderr=log
            )
        self._stack.callback(stop_tasks, self.folder / which / "data")
        self._stack.callback(kill, process)
        return process

    def submit(self, script, **options):
        script = f"cd {self.folder}; echo $RAFTOS_TASK_ID >>runs; {script}"
        return self.client.tasks.submit(["sh", "-c", script], where={"node": self.name}, **options).id

    def wait_for(self, name, text=""):
        file = self.folder / name
        wait_until(f"{name} has {text!r}", lambda: file.exists() and text in file.read_text(), 60)

    def check_ran_once(self, *tasks):
        (self.folder / "go").touch()
        assert {(each.state, each.attempt) for each in map(self.client.tasks.wait, tasks)} == {
            ("succeeded", 1)
        }
        assert sorted((self.folder / "runs").read_text().split()) == sorted(tasks)


def kill(process):
    process.kill()
    process.wait()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("cluster"), 3) as made:
        made.start()
        made.wait_registered()
        yield made


class Spot(Node):
    def __init__(self, cluster, folder, stack, **options):
        super().__init__(cluster, folder, stack)
        self.cluster, self.daemon = cluster, self.start(variables={}, **options)
        wait_until("it has joined", lambda: self.name in [each.name for each in self.client.machines.list()])

    def run(self, script, client=None, **options):
        return (
            (client or self.client)
            .tasks.submit(["sh", "-c", script], where={"node": self.name}, **options)
            .id
        )

    def kill(self):
        kill(self.daemon)
        stop_tasks(self.folder / "original/data")

    def remove(self):
        self.kill()
        wait_until(
            "it is removed", lambda: self.cluster.cli("node", "remove", self.name, "--yes").exit_code == 0
        )

    def stored(self, task, owner="admin"):
        with suppress(NotFound):
            return list(self.client.files.ls(f"/.jobs/{owner}/logs/{task}/{task}-1"))
        return []
