"""Hosts in network namespaces that are set up with `init` and `join`."""

import getpass
import json
import os
import subprocess

import pytest

from raftos.agent.teardown import stop_tasks
from tests import daemon_logs
from tests.cluster.harness.daemons import lasting_problems
from tests.cluster.harness.hosts import RAFTOS
from tests.network.namespaces import Switch, inside
from tests.waiting import wait_until

MEMBERS = ("n1", "n2", "n3")


class Site:
    def __init__(self, folder, switch):
        self.folder, self.switch, self.daemons = folder, switch, {}
        self.wrapper = ()

    def spawn(self, name, *arguments, **streams):
        environment = {key: value for key, value in os.environ.items() if not key.startswith("RAFTOS_")}
        environment |= {"RAFTOS_TASK_USER": getpass.getuser(), "RAFTOS_TASK_UID_BASE": "0"}
        environment["RAFTOS_HOME"] = str(self.folder / name)
        with inside(self.switch.namespace(name)):
            return subprocess.Popen(
                [*self.wrapper, RAFTOS, *arguments], env=environment, text=True, **streams
            )

    def run(self, name, *arguments, check=True):
        with self.spawn(name, *arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            output, errors = process.communicate()
        assert process.returncode == 0 or (output and not check), f"{arguments}: {output}{errors}"
        return output.strip()

    def start(self, name, *options):
        with (self.folder / f"{name}.log").open("a") as log:
            self.daemons[name] = self.spawn(name, "start", *options, stdout=log, stderr=log)

    def power_off(self, name):
        with self.daemons.pop(name) as daemon:
            daemon.kill()
        stop_tasks(self.folder / name / "member/data")

    def set_address(self, name, address):
        # zeroconf warns if it sends an announcement from the address that is gone.
        daemon_logs.expect(self.folder / f"{name}.log", "5353))): [Errno 101] Network is unreachable")
        ip = ["ip", "-n", self.switch.namespace(name), "addr"]
        subprocess.run([*ip, "flush", "dev", "eth0", "scope", "global"], check=True)
        if address:
            added = [f"{address}/64", "nodad"] if ":" in address else [f"{address}/24"]
            subprocess.run([*ip, "add", *added, "dev", "eth0"], check=True)

    def create(self, members=MEMBERS, **options):
        made = json.loads(self.run("n1", "init", "--name", "n1", "--prepare", "-o", "json"))
        self.start("n1")
        self.wait("n1 leads", lambda status: status["leader"])
        for name in members[1:]:
            self.run(name, *made["join"].split()[1:], "--name", name, "--prepare", *options.get(name, ()))
            self.start(name)
        followers = len(members) - 1
        self.wait(
            "all vote",
            lambda status: [each["role"] for each in status["nodes"]].count("follower") == followers,
        )
        return made["endpoint"]

    def add_agent(self, endpoint):
        token = self.run("n1", "token", "create", "--role", "admin")
        self.run("a1", "login", endpoint, "--token", token)
        self.start("a1", "--agent", "--name", "a1")
        self.wait("the agent has joined", lambda status: "a1" in [each["name"] for each in status["nodes"]])

    def wait(self, what, holds, at="n1"):
        wait_until(what, lambda: holds(json.loads(self.run(at, "status", "-o", "json", check=False))), 60)

    def wait_for_task(self, task):
        show = ("task", "show", task, "-o", "json")
        wait_until(
            "the task succeeds", lambda: json.loads(self.run("n1", *show)).get("state") == "succeeded", 90
        )

    def wait_for_address(self, name, address):
        url = f"https://[{address}]:4001" if ":" in address else f"https://{address}:4001"

        def has_moved(status):
            found = [(each["name"], each["endpoint"], each["state"]) for each in status["nodes"]]
            return (name, url, "alive") in found and not lasting_problems(status)

        self.wait(f"{name} is healthy at {address}", has_moved, at=name)

    def check_work(self, name, address):
        at = name if name in MEMBERS else "n1"
        self.run(at, "kv", "put", name, address)
        assert self.run("n2", "kv", "get", name) == address
        (file := self.folder / "upload").write_text(content := os.urandom(1 << 20).hex())
        self.run(at, "fs", "put", file, f"/{name}")
        assert self.run("n3", "fs", "cat", f"/{name}") == content
        script = f'test "$RAFTOS_TASK_ADDRESS" = {address}'
        self.run("n1", "task", "submit", "--node", name, "--wait", "--", "sh", "-c", script)


@pytest.fixture
def site(tmp_path):
    with Switch([*MEMBERS, "a1"]) as switch:
        yield (made := Site(tmp_path, switch))
        for name in list(made.daemons):
            made.power_off(name)
