"""Members that are set up as docs/howto/team.md says, and an ordinary user of them. Needs root."""

import os
import shlex
import shutil
import subprocess

import psutil

from raftos.agent.teardown import kill_node
from raftos.client import Client
from raftos.config import task_directories
from raftos.host.home import Home
from raftos.levels import LEVEL
from tests.cluster.harness.gateway import RAFTOS
from tests.ports import free_port
from tests.waiting import wait_until
from tools.markdown import ROOT, blocks

PLACE = "--advertise 127.0.0.1 --port {port}"
SET_UP = [each.text for each in blocks(ROOT / "docs/howto/team.md", "sh")][1]


class TeamHosts:
    def __init__(self, folder):
        self.folder, self.ports, self._daemons = folder, {}, {}
        self.variables = {}

    def environment(self, who):
        clean = {key: value for key, value in os.environ.items() if not key.startswith("RAFTOS_")}
        return clean | {"RAFTOS_HOME": str(self.folder / who)} | self.variables

    def run(self, who, line, stdin="", *, check=True):
        """Run a command as `ann`, or as root on a host."""
        done = subprocess.run(
            [RAFTOS, *shlex.split(line, comments=True)], env=self.environment(who), cwd=self.folder,
            input=stdin, capture_output=True, check=False, timeout=400, text=True,
        )  # fmt: skip
        assert done.returncode == 0 or not check, (line, done.stderr)
        return done

    def set_up(self, first, *others):
        self.add(first, f"init {PLACE}")
        token = self.run(first, "token show").stdout
        for name in others:
            self.add(name, f"join 127.0.0.1:{self.ports[first]} {PLACE} --token {token}")
        for line in SET_UP.splitlines():
            self.run(first, line.removeprefix("raftos "), "password\n")
        self.log_in(first)
        self.wait_for_nodes()

    def wait_for_nodes(self):
        with self.client() as ann:
            wait_until(
                "all nodes run tasks",
                lambda: [each.level for each in ann.machines.list()] == [LEVEL] * len(self.ports),
                60,
            )

    def log_in(self, host):
        shutil.rmtree(self.folder / "ann", ignore_errors=True)
        self.run("ann", f"login 127.0.0.1:{self.ports[host]} --user ann", "y\npassword\n")

    def client(self):
        endpoints = [f"https://127.0.0.1:{self.ports[name]}" for name in self._daemons]
        return Client(endpoints, token=self.run("ann", "token show").stdout.strip(), timeout_s=60)

    def add(self, name, line):
        port = self.ports[name] = free_port()
        self.start(name, f"{line.format(port=port)} --name {name}")

    def start(self, name, line="start"):
        with (self.folder / f"{name}.log").open("a") as log:
            self._daemons[name] = psutil.Popen(
                [RAFTOS, *line.split()], env=self.environment(name), stdout=log, stderr=log
            )
        if "--seeds" not in line:  # A seed saves no context.
            wait_until(f"{name} answers", lambda: not self.run(name, "whoami", check=False).returncode, 60)

    def home(self, name):
        return Home(self.folder / name / "member")

    def volumes(self, name):
        root = task_directories(self.home(name).config()).homes / "volumes"
        return sorted(each for each in root.glob("*") if not each.is_symlink())

    def kill(self, name):
        """Kill a host's daemon, supervisor and tasks."""
        daemon = self._daemons.pop(name)
        kill_node(self.home(name).data, daemon.pid if daemon.poll() is None else None)
        daemon.wait(30)

    def close(self):
        for name in list(self._daemons):
            self.kill(name)
        for config in filter(None, (self.home(name).config() for name in self.ports)):
            for left in task_directories(config):
                shutil.rmtree(left, ignore_errors=True)
