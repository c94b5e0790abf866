"""An operator's machine, which has the inventory and runs the commands of the Ansible guide."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import yaml

from tests.deploy.containers import ROOT
from tests.deploy.tools import output
from tests.waiting import wait_until
from tools.markdown import blocks

GUIDE = ROOT / "docs" / "operations" / "ansible.md"
MEMBERS = "raftos_members"
AGENTS = "raftos_agents"
ANSIBLE = "ansible-core==2.19.*"
"""The oldest version that the guide allows."""
RUN_TIMEOUT_S = 1800


def documented(text):
    """Return the guide's shortest command that contains this text."""
    lines = [line for block in blocks(GUIDE, "sh") for line in block.text.splitlines()]
    return min((line for line in lines if text in line), key=len)


def documented_variables(name):
    """Return the guide's first YAML example that has this key."""
    examples = (yaml.safe_load(block.text) for block in blocks(GUIDE, "yaml"))
    return next(example for example in examples if name in example)


class Controller:
    """Its state is in its home directory, outside the checkout. `runs/` there has the output of each run."""

    def __init__(self, hosts):
        self.hosts = hosts
        self.home = hosts.folder / "controller"
        self.credentials = self.home / ".raftos" / "hosts"
        self._inventory = self.home / "hosts.yml"
        self._runs = self.home / "runs"
        self._ansible = hosts.folder / "ansible"
        self.environment = {
            "HOME": str(self.home),
            "LANG": "C.UTF-8",
            "PATH": f"{Path(sys.executable).parent}:{self._ansible}/bin:{os.environ['PATH']}",
        }

    def install_collection(self, *, from_archive=False):
        if not self._ansible.exists():
            output(sys.executable, "-m", "venv", self._ansible)
            output(self._ansible / "bin" / "pip", "install", ANSIBLE)
        source = ROOT / "deploy" / "ansible"
        if from_archive:
            self.run(f"ansible-galaxy collection build --force {source}")
            [source] = self.home.glob("raftos-cluster-*.tar.gz")
        self.run(documented("collection install").replace("./deploy/ansible", str(source)))

    def start_over(self, *, members, agents, user):
        """Empty the home directory, and write an inventory whose package is a directory of wheels."""
        shutil.rmtree(self.home, ignore_errors=True)
        self._runs.mkdir(parents=True)
        wheels = self.home / "wheels"
        wheels.symlink_to(self.hosts.wheels)
        variables = {
            "ansible_user": user,
            "ansible_ssh_common_args": f"-F {self.hosts.ssh_config}",
            "raftos_package": wheels.name,
        }
        inventory = {
            "all": {"vars": variables},
            MEMBERS: {"hosts": dict.fromkeys(members)},
            AGENTS: {"hosts": dict.fromkeys(agents)},
        }
        self._inventory.write_text(yaml.safe_dump(inventory))

    def group(self, *groups):
        """Return the hosts that are in any of these groups."""
        inventory = yaml.safe_load(self._inventory.read_text())
        return sorted({name for group in groups for name in inventory[group]["hosts"]})

    @contextmanager
    def editing(self):
        inventory = yaml.safe_load(self._inventory.read_text())
        yield inventory
        self._inventory.write_text(yaml.safe_dump(inventory))

    def set_variables(self, **variables):
        with self.editing() as inventory:
            inventory["all"]["vars"].update(variables)

    def raftos(self, *arguments, **variables):
        """Run the command line, by default as the admin who has logged in, and return its output."""
        command = self.hosts.on_controller("raftos", *arguments)
        return output(*command, environment=self.environment | variables)

    def status(self):
        return json.loads(self.raftos("status", "--timeout=60s", "-o", "json"))

    def run(self, command, *, fails=False):
        """Run a shell command to its end, and return its output."""
        with self._started(command) as (process, log):
            has_failed = process.wait(RUN_TIMEOUT_S) != 0
        shown = log.read_text()
        assert has_failed == fails, f"{command}\n{shown[-5_000:]}"
        return shown

    def kill_midway(self, command, has_progressed):
        """Start a command, and kill it with its SSH connections once `has_progressed()` is true."""
        with self._started(command) as (process, log):
            wait_until(
                command, lambda: process.poll() is not None or has_progressed(), RUN_TIMEOUT_S, poll_s=1
            )
            assert process.poll() is None, f"it ended before the kill: {command}\n{log.read_text()[-5_000:]}"

    @contextmanager
    def _started(self, command):
        started_s = time.monotonic()
        prefix = f"{len(list(self._runs.iterdir())):03}-"
        with tempfile.NamedTemporaryFile(
            suffix=".txt", prefix=prefix, dir=self._runs, delete=False
        ) as stream:
            log = Path(stream.name)
            # A socket's path must be short, so this one is relative to the working directory.
            connections = {"ANSIBLE_SSH_CONTROL_PATH": f"ssh-{log.stem}-%%h-%%r"}
            process = psutil.Popen(
                self.hosts.on_controller("sh", "-ec", command),
                cwd=self.home,
                env=self.environment | connections,
                stdin=subprocess.DEVNULL,
                stdout=stream,
                stderr=stream,
            )
        try:
            yield process, log
        finally:
            _kill_tree(process)
            self._close_connections(log.stem)
            print(f"{log.name} {time.monotonic() - started_s:4.0f} s  {command}", flush=True)

    def _close_connections(self, run):
        for socket in self.home.glob(f"ssh-{run}-*"):
            command = ("ssh", "-F", "none", "-S", socket.name, "-O", "exit", "unused")
            subprocess.run(command, cwd=self.home, capture_output=True, check=False)

    def has_shown(self, text):
        return any(text in log.read_text() for log in self._runs.iterdir())

    def assert_not_shown(self, secrets):
        """Assert that no run has printed these secrets, or the saved ones."""
        files = [*self.credentials.glob("secret*"), self.credentials / "admin-token"]
        saved = [word for file in files for word in file.read_text().split()]
        for log in self._runs.iterdir():
            shown = log.read_text()
            assert not any(secret in shown for secret in (*secrets, *saved)), f"{log} shows a secret"


def _kill_tree(process):
    """Kill a process and its descendants. Ansible's workers leave its process group."""
    if process.poll() is None:
        for member in (process, *process.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                member.kill()
        process.wait()
