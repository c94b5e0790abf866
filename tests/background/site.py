"""Three members and a root agent, with the variables of the systemd recipe, in a network namespace."""

import os
import re
import shutil
import struct
import subprocess
from contextlib import suppress

from raftos import Client
from raftos.host.home import Home
from tests.cluster.harness.gateway import RAFTOS
from tests.deploy.containers import ROOT, SETTINGS, STORE
from tests.deploy.tools import output, program
from tests.waiting import wait_until

MEMBERS = {"db1": "10.77.0.1", "db2": "10.77.0.2", "db3": "10.77.0.3"}
ENDPOINTS = [f"https://{address}:4001" for address in MEMBERS.values()]
AGENT = "agent"
STAND_INS = {
    "nvidia-smi": "echo GPU-1, 50, 100, 1000, 40, 70",
    "systemctl": "echo SystemState=stopping",  # So that stopping the agent counts as a shutdown of its host.
}
PROBES = """import sys
if sys.orig_argv[1:3] == ["-m", "raftos"]:
    sys.path.append({root!r})
    from tests.background import probes
    probes.install({folder!r})
"""


class Site:
    def __init__(self, folder):
        self.folder = folder
        self.daemons = {}
        self._ahead_s = 0
        for name in ("started", "worked", "etc/raftos", "python"):
            (folder / name).mkdir(parents=True)
        (folder / "python/sitecustomize.py").write_text(PROBES.format(root=str(ROOT), folder=str(folder)))
        for name, script in STAND_INS.items():
            (folder / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
            (folder / "bin" / name).chmod(0o755)
        (folder / "containers.conf").write_text(SETTINGS.format(folder))
        (folder / "storage.conf").write_text(STORE.format(folder).replace("overlay", "vfs"))
        os.environ["CONTAINERS_CONF"] = str(folder / "containers.conf")
        os.environ["CONTAINERS_STORAGE_CONF"] = str(folder / "storage.conf")
        output("ip", "link", "set", "lo", "up")
        for address in MEMBERS.values():
            output("ip", "address", "add", address, "dev", "lo")
        self.secret = os.urandom(32)
        self.write_private("secret", self.secret.hex())

    def write_private(self, name, text):
        file = self.folder / "etc/raftos" / name
        file.touch(0o600)
        file.write_text(text)

    def client(self, token=None):
        return Client(ENDPOINTS, token=token or self.token, timeout_s=60)

    def cli(self, *words):
        variables = {
            "RAFTOS_SEEDS": ",".join(MEMBERS.values()),
            "RAFTOS_SECRET_FILE": str(self.folder / "etc/raftos/secret"),
        }
        return output(RAFTOS, *words, environment=os.environ | variables).strip()

    def variables(self, name):
        """Those of the node's unit, with the host's directories moved into the test's."""
        unit = ROOT / "deploy/systemd" / ("raftos-agent.service" if name == AGENT else "raftos.service")
        text = unit.read_text().replace("=/etc/", f"={self.folder}/etc/")
        text = text.replace("=/var/lib/", f"={self.folder}/{name}/")
        return dict(re.findall(r"(?m)^Environment=(\w+)=(.*)", text))

    def home(self, name):
        return Home(self.folder / self.variables(name)["RAFTOS_HOME"] / "member")

    def start(self, name, **more):
        (self.folder / name / "cold").mkdir(parents=True, exist_ok=True)
        variables = self.variables(name) | {"RAFTOS_NAME": name, "PYTHONPATH": str(self.folder / "python")}
        if name == AGENT:
            options = ["--agent"]
            variables |= {
                "RAFTOS_ENDPOINTS": ",".join(ENDPOINTS),
                "RAFTOS_TASK_DIR": str(self.folder / name),
                "RAFTOS_CONTAINERS": "true",
                "INVOCATION_ID": "1",
                "RAFTOS_DRAIN_TIMEOUT_S": "2",
            }
        else:
            options = ["--advertise", MEMBERS[name], "--listen", f"{MEMBERS[name]}:4001"]
            variables |= {
                "RAFTOS_SEEDS": ",".join(MEMBERS.values()),
                "RAFTOS_REMOVE_DEAD_VOTERS": "true",
                "RAFTOS_COLD_DIR": str(self.folder / name / "cold"),
                "RAFTOS_ETCD_LISTEN": f"{MEMBERS[name]}:2379",
                "RAFTOS_ETCD_KEEP_HISTORY_S": "60",
            }
        with (self.folder / f"{name}.log").open("ab") as log:
            self.daemons[name] = subprocess.Popen(
                [RAFTOS, "start", *options], env=os.environ | variables | more, stdout=log, stderr=log
            )

    def stop(self, name):
        daemon = self.daemons.pop(name)
        daemon.terminate()
        assert daemon.wait(90) == 0, name

    def set_up(self):
        for name in MEMBERS:
            self.start(name)
        self.wait_for_members()
        self.token = self.cli("token", "create", "--role", "admin", "--name", "root", "--ttl", "900d")
        self.write_private("agent-token", self.cli("token", "create", "--role", "agent", "--ttl", "365d"))
        self.start(AGENT)
        self.cli("task", "defaults", "--on-disconnect", "pause")

    def wait_for_members(self):
        def are_healthy():
            assert all(daemon.poll() is None for daemon in self.daemons.values())
            with suppress(AssertionError):
                return self.cli("status", "--check-members")

        wait_until("the members are healthy", are_healthy, 180)

    def advance(self, seconds):
        self._ahead_s += seconds
        with (self.folder / "clock").open("r+b") as clock:
            clock.write(struct.pack("q", self._ahead_s))

    def import_image(self, name):
        """Add an image, and record it as one that the agent has pulled."""
        shutil.copy(program("busybox", "busybox-static"), self.folder)
        output("tar", "-C", self.folder, "-cf", self.folder / "image.tar", "busybox")
        output(program("podman", "podman"), "import", self.folder / "image.tar", name)
        records = self.home(AGENT).data / "agent/images"
        records.mkdir(exist_ok=True)
        (records / output("podman", "inspect", "--format={{.Id}}", name).strip()).write_text(name)

    def close(self):
        for daemon in self.daemons.values():
            daemon.kill()
            daemon.wait()
        if supervisor := self.home(AGENT).supervisor():
            supervisor.terminate()
