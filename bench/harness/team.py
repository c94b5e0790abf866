"""Clusters as people use them: with TLS, and for a member of a team instead of an admin."""

from __future__ import annotations

import json
import os
import shutil
import ssl
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from bench.harness.etcd import Etcd
from bench.harness.raftos_cluster import Raftos
from raftos.config import load_agent, task_directories
from raftos.host.home import Home
from tests.waiting import wait_until

TEAM = "lab"
USER = "ann"
PASSWORD = "password-of-the-benchmark"  # noqa: S105 - for clusters that last minutes
ETCD_PREFIX = f"/{TEAM}/"
"""`peers/etcd_load.go` adds it to every key when it logs in."""
UNVERIFIED = ssl._create_unverified_context()  # noqa: S323, SLF001 - the benchmark's own servers, on loopback
AGENT_TIMEOUT_S = 120


def self_signed(folder: Path) -> tuple[Path, Path]:
    """Create a peer's certificate for 127.0.0.1, of the type that raftos uses. Return it and its key."""
    certificate = folder / "certificate.pem"
    key = folder / "key.pem"
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=peer"
    options = ["-addext", "subjectAltName=IP:127.0.0.1", "-out", str(certificate), "-keyout", str(key)]
    subprocess.run([*command.split(), *options], check=True, capture_output=True)
    return certificate, key


class TeamRaftos(Raftos):
    """Once started, its commands and loads run as USER, except those of `raftos dev`."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.admin = Raftos(folder)
        self.home = folder / USER
        self._agents: dict[Path, subprocess.Popen[bytes]] = {}

    def cli(self, *arguments: str, stdin: str | None = None) -> str:
        if arguments[0] == "dev":
            return self.admin.cli(*arguments, stdin=stdin)
        return super().cli(*arguments, stdin=stdin)

    def start(self, *more: str) -> None:
        self.admin.start("--tls", *more)
        self.admin.cli("user", "put", USER, "--role", "user", stdin=f"{PASSWORD}\n")
        self.admin.cli("team", "create", TEAM, "--owner", USER)
        self.set_variable("RAFTOS_HOME", str(self.home))
        self.cli("login", self.nodes()[0].endpoint, "--user", USER, "--yes", stdin=f"{PASSWORD}\n")

    def add_agents(self, count: int) -> None:
        """Start isolated agents, without which a team's tasks do not run. Needs root."""
        if count and os.geteuid() != 0:
            raise PermissionError("a team's tasks need isolated agents, which only root can start")
        endpoint = self.nodes()[0].endpoint
        for number in range(count):
            folder = self.folder / f"agent-{number}"
            options = ("--endpoint", endpoint, "--data-dir", str(folder), "--name", folder.name)
            self.admin.cli("start", "--agent", "--prepare", *options)
            with (folder / "agent.log").open("ab") as log:
                command = [sys.executable, "-m", "raftos", "--config", str(folder / "member.json")]
                self._agents[folder] = subprocess.Popen(command, stdout=log, stderr=log)
        wait_until("the agents are alive", lambda: self._alive_agents() == count, AGENT_TIMEOUT_S, poll_s=0.5)

    def _alive_agents(self) -> int:
        nodes = json.loads(self.admin.cli("node", "ls", "-o", "json"))["nodes"]
        return sum(node["role"] == "agent" and node["state"] == "alive" for node in nodes)

    def close(self) -> None:
        for process in self._agents.values():
            process.terminate()
        for folder, process in self._agents.items():
            process.wait(AGENT_TIMEOUT_S)
            if supervisor := Home(folder).supervisor():
                with suppress(psutil.NoSuchProcess):
                    supervisor.terminate()
            for directory in task_directories(load_agent(folder / "member.json")):
                shutil.rmtree(directory, ignore_errors=True)
        super().close()


class TeamEtcd(Etcd):
    """Once started, its loads log in as USER, whose role covers only ETCD_PREFIX."""

    def __init__(self, folder: Path, options: Sequence[str] = ()) -> None:
        super().__init__(folder, tls=True)
        self.certificate, key = self_signed(folder)
        # `etcdctl` logs in for each command, and raftos's CLI only once, so the password's hash is cheap.
        self._options = [*options, "--bcrypt-cost=4", "--auth-token-ttl=86400", "--peer-auto-tls"]
        self._options += [f"--cert-file={self.certificate}", f"--key-file={key}"]

    def start(self) -> None:
        super().start()
        self.require_login(USER, PASSWORD, ETCD_PREFIX)
