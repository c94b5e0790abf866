"""A TLS cluster of the previous release is upgraded member by member, under writes and with running tasks."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import psutil
import pytest

from raftos import Client
from raftos.levels import LEVEL, MIN_LEVEL, MIN_VERSION, VERSION
from tests.compat.releases import CURRENT, PREVIOUS, build
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400)]

WAIT = ("task", "submit", "--wait", "--cpu", "0.1")
LARGE = ("--", "head", "-c", "30000000", "/dev/zero")
SMALL = {"cpu": 100}


class Cluster:
    """Three members and one agent, all started by the old release."""

    def __init__(self, old, home, client):
        self.old, self.home, self.client = old, home, client
        [self.agent] = [name for name, node in self.nodes().items() if node.role == "agent"]

    def cli(self, *arguments):
        return CURRENT.cli(*arguments, home=self.home)

    def nodes(self):
        return {node.name: node for node in self.client.status().nodes}

    def restart(self, name, release):
        release.cli("dev", "restart", name[1:], home=self.home)
        expected = ("alive", VERSION if release is CURRENT else MIN_VERSION)
        wait_until(f"{name} is back", lambda: ((node := self.nodes()[name]).state, node.version) == expected)

    def submit(self, node, *argv, **options):
        return self.client.tasks.submit(argv, where={"node": node}, needs=SMALL, **options).id

    def wait_for(self, task, state):
        wait_until(f"{task} is {state}", lambda: self.client.tasks.show(task).state == state)

    def lease_renewers(self):
        """How many of the old release's lease renewers have connected to their supervisors."""
        count = 0
        for process in psutil.process_iter(["cmdline", "cwd"], ad_value=""):
            is_own = (process.info["cwd"] or "").startswith(str(self.home))
            if is_own and "raftos.agent.lease_renewer" in process.info["cmdline"]:
                count += bool(process.net_connections("unix"))
        return count

    def check_wait_works(self):
        """Through an upgraded member and the last one, on both of them and the old agent."""
        nodes = self.nodes()
        for via, node in (("n1", self.agent), ("n3", "n1"), ("n1", "n3")):
            assert (
                self.cli(*WAIT, "--endpoint", nodes[via].endpoint, "--node", node, "--", "echo", "hi")
                == "hi\n"
            )


@pytest.fixture(params=[PREVIOUS])
def cluster(request, tmp_path, home_in_memory):
    old, home = build(request.param, tmp_path / "release"), home_in_memory
    try:
        old.cli("dev", "start", "--detach", "--tls", home=home)
        old.cli("dev", "add", "--agent", home=home)
        with Client() as client:
            yield Cluster(old, home, client)
    finally:
        CURRENT.cli("dev", "stop", home=home, check=False)


def content(number):
    return b"%07d " % number * 10_000


@contextmanager
def under_load(old, home):
    """Write keys and files without retrying, also with the old CLI, then read all of them back."""
    done = threading.Event()

    def repeat(write, pause_s):
        count = 0
        while not done.wait(pause_s):
            write(count)
            count += 1
        return count

    with Client() as client, ThreadPoolExecutor() as pool:
        keys = pool.submit(repeat, lambda n: client.kv.put(f"key/{n}", b"%d" % n), 0.02)
        files = pool.submit(repeat, lambda n: client.files.put(f"/files/{n}", content(n)), 0.1)
        commands = pool.submit(repeat, lambda n: old.cli("kv", "put", f"old/{n}", n, home=home), 0.5)
        try:
            yield
        finally:
            done.set()
        assert min(keys.result(), files.result(), commands.result()) > 0
        assert len(list(client.kv.list("old/"))) == commands.result()
        for number in range(keys.result()):
            item = client.kv.get(f"key/{number}")
            assert item.value == b"%d" % number
            assert item.version == 1
        for number in range(files.result()):
            assert client.files.cat(f"/files/{number}") == content(number)


def test_rolling_upgrade(cluster):
    tasks = cluster.client.tasks
    running = {node: cluster.submit(node, "sleep", "400") for node in cluster.nodes()}
    for task in running.values():
        cluster.wait_for(task, "running")
    # Until then, a daemon that takes longer than a lease to restart loses its task.
    wait_until("the lease renewers are ready", lambda: cluster.lease_renewers() == len(running))

    with under_load(cluster.old, cluster.home):
        for name, release in (("n1", CURRENT), ("n2", CURRENT), ("n2", cluster.old), ("n2", CURRENT)):
            cluster.restart(name, release)
            assert cluster.client.status().level == MIN_LEVEL
            cluster.check_wait_works()
            wait_until("no alarm is raised", lambda: not cluster.client.status().alarms)
        cluster.restart("n3", CURRENT)
        wait_until("the new level is enabled", lambda: cluster.client.status().level == LEVEL)
        cluster.check_wait_works()

    # The old agent and the old supervisors still get new tasks.
    for node in running:
        assert cluster.cli(*WAIT, "--node", node, "--", "echo", "hi") == "hi\n"
    cluster.restart(cluster.agent, CURRENT)
    assert len(cluster.cli(*WAIT, "--node", cluster.agent, *LARGE)) == 30_000_000
    assert {(task.state, task.attempt) for task in map(tasks.show, running.values())} == {("running", 1)}
    assert cluster.client.status().warnings == []

    # The released client decodes answers that have the new fields.
    assert cluster.old.cli(*WAIT, "--", "echo", "hi", home=cluster.home) == "hi\n"
    cluster.old.cli("node", "drain", cluster.agent, home=cluster.home)
    assert json.loads(cluster.old.cli("status", "-o", "json", home=cluster.home))["alarms"] == []
