"""A TLS cluster of the second release is upgraded member by member, under writes and with running tasks."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import psutil
import pytest

from raftos import Client
from raftos.errors import NotEnabled
from raftos.levels import LEVEL
from tests.compat.releases import CURRENT, SECOND, build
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
        expected = ("alive", LEVEL if release is CURRENT else 2)
        wait_until(f"{name} is back", lambda: ((node := self.nodes()[name]).state, node.level) == expected)

    def submit(self, node, *argv, **options):
        return self.client.tasks.submit(argv, where={"node": node}, needs=SMALL, **options).id

    def wait_for(self, task, state):
        wait_until(f"{task} is {state}", lambda: self.client.tasks.show(task).state == state)

    def wait_for_upgrade_hint(self, task, node):
        wait_until(
            f"{task} waits for {node}",
            lambda: f"upgrade {node}" in (self.client.tasks.show(task).waits_for or ""),
        )

    def lease_renewers(self):
        """How many of the old release's lease renewers have connected to their supervisors."""
        count = 0
        for process in psutil.process_iter(["cmdline", "cwd"], ad_value=""):
            is_own = (process.info["cwd"] or "").startswith(str(self.home))
            if is_own and "raftos.agent.standin" in process.info["cmdline"]:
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

    def check_not_enabled(self, names):
        def names_old_members():
            with Client([self.nodes()["n1"].endpoint]) as client, pytest.raises(NotEnabled) as raised:
                client.kv.put("lock/x", b"x")
            return raised.value.message.endswith(f"upgrade {names}")

        wait_until(f"the error names {names}", names_old_members)
        with Client([self.nodes()["n3"].endpoint]) as old:
            for request in (
                lambda: old.secrets.set("s", "v"),
                old.secrets.list,
                lambda: old.secrets.remove("s"),
            ):
                with pytest.raises(NotEnabled):
                    request()


@pytest.fixture
def cluster(tmp_path, home_in_memory):
    old, home = build(SECOND, tmp_path / "release"), home_in_memory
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
def under_load():
    """Write keys and files without retrying, then read all of them back."""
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
        try:
            yield
        finally:
            done.set()
        assert min(keys.result(), files.result()) > 0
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

    with under_load():
        for name, release, behind in (
            ("n1", CURRENT, "n2, n3"),
            ("n2", CURRENT, "n3"),
            ("n2", cluster.old, "n2, n3"),
            ("n2", CURRENT, "n3"),
        ):
            cluster.restart(name, release)
            cluster.check_not_enabled(behind)
            cluster.check_wait_works()
            wait_until("no alarm is raised", lambda: not cluster.client.status().alarms)
        cluster.restart("n3", CURRENT)
        wait_until("the new level is enabled", lambda: cluster.client.status().level == LEVEL)
        cluster.client.kv.put("lock/x", b"x")
        cluster.check_wait_works()

    # Neither the old agent nor the old supervisor that runs n1's task is given a new field.
    waiting = {
        node: cluster.submit(node, "echo", "hi", output_limit_bytes=1 << 30) for node in ("n1", cluster.agent)
    }
    for node, task in waiting.items():
        cluster.wait_for_upgrade_hint(task, node)
    assert {(task.state, task.attempt) for task in map(tasks.show, running.values())} == {("running", 1)}
    for task in running.values():
        tasks.cancel(task)
        cluster.wait_for(task, "cancelled")
    cluster.wait_for(waiting["n1"], "succeeded")
    cluster.restart(cluster.agent, CURRENT)
    cluster.wait_for(waiting[cluster.agent], "succeeded")
    for node in waiting:
        assert len(cluster.cli(*WAIT, "--node", node, *LARGE)) == 30_000_000

    # The released client decodes answers that have the new fields.
    assert cluster.old.cli(*WAIT, "--", "echo", "hi", home=cluster.home) == "hi\n"
    cluster.old.cli("node", "drain", cluster.agent, home=cluster.home)
    assert json.loads(cluster.old.cli("status", "-o", "json", home=cluster.home))["alarms"] == []
