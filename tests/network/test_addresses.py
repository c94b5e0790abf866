"""Hosts that were set up with `init` and `join` get other addresses, each in its own network namespace."""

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

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(500)]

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


@pytest.mark.parametrize("prefix", ["10.77.0.", "fd77::"])
def test_hosts_reboot_with_new_addresses_one_after_another(site, prefix):
    for number, name in enumerate([*MEMBERS, "a1"], 1):
        site.set_address(name, f"{prefix}{number}")
    site.add_agent(site.create())
    for name, number in (("n3", 13), ("n1", 11 if ":" in prefix else 3), ("n2", 12), ("a1", 14)):
        if name == "a1":
            saved = site.folder / "a1/member/member.json"
            wait_until(
                "the agent has saved a new endpoint", lambda file=saved: f"{prefix}13" in file.read_text(), 60
            )
        site.power_off(name)
        site.set_address(name, address := f"{prefix}{number}")
        site.start(name)
        if name in MEMBERS:
            site.wait_for_address(name, address)
        site.check_work(name, address)


def test_agent_learns_a_new_address_without_its_periodic_refresh(site, monkeypatch):
    """A script can move all members between two refreshes."""
    endpoint = site.create()
    (site.folder / "sitecustomize.py").write_text(
        "import raftos.node.agent\nraftos.node.agent.REFRESH_MEMBERS_S *= 100\n"
    )
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", str(site.folder))
        site.add_agent(endpoint)
    site.power_off("n3")
    site.set_address("n3", "10.77.0.13")
    site.start("n3")
    site.wait_for_address("n3", "10.77.0.13")
    for name in ("member.json", "data/agent/endpoints.json"):
        saved = site.folder / "a1/member" / name
        wait_until(f"{name} has the address", lambda file=saved: "10.77.0.13" in file.read_text(), 30)


def test_running_member_follows_its_host_and_rejoins_there(site):
    site.create()
    site.power_off("n1")
    (site.folder / "n1/member/member.address").unlink()  # As in a directory of 0.5.0.
    site.run("n1", "start", "--prepare")
    site.set_address("n1", None)  # The daemon starts before DHCP has answered.
    site.start("n1")
    wait_until("it serves", lambda: (site.folder / "n1.log").read_text().count('"serving"') == 2, 60)
    for address in ("10.77.0.21", "10.77.0.1", "10.77.0.31"):
        site.set_address("n1", address)
        site.wait_for_address("n1", address)
    site.run("n2", "node", "remove", "n1", "--yes", "--force")
    assert site.daemons["n1"].wait(60) == 7
    assert "--rejoin" in (site.folder / "n1.log").read_text().splitlines()[-1]
    for address, options in (("10.77.0.41", ["--rejoin"]), ("10.77.0.51", [])):
        site.power_off("n1")
        site.set_address("n1", address)
        site.start("n1", *options)
        site.wait_for_address("n1", address)
    site.check_work("n1", address)


def warnings_of(status):
    return {(each["alarm"], each["node"]) for each in status["warnings"]}


def test_given_address_stays_and_is_reported_until_another_is_given(site):
    site.create(n3=("--advertise", "10.77.0.3"))
    site.power_off("n3")
    site.set_address("n3", "10.77.0.13")
    site.start("n3")
    site.wait("it is reported", lambda status: warnings_of(status) == {("NO_ENDPOINT", "n3")})
    site.run("n1", "status", "--check")
    assert "NO_ENDPOINT n3" in site.run("n1", "doctor")
    for options in (["--advertise", "10.77.0.13"], []):
        site.power_off("n3")
        site.start("n3", *options)
        site.wait_for_address("n3", "10.77.0.13")
    site.check_work("n3", "10.77.0.13")


def test_cut_link_is_named_at_every_member(site):
    site.create()
    site.switch.drop("n1", "n2")
    for name in MEMBERS:
        url = f"https://{site.switch.address(name)}:4001"
        status = ("status", "-o", "json", "--endpoint", url)
        wait_until("it is named", lambda status=status: "n1 and n2" in site.run("n3", *status), 60)
    site.run("n3", *status, "--check")
    site.switch.heal()
    site.wait_for_address("n2", "10.77.0.2")
