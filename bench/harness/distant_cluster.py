"""A three-member raftos cluster whose members reach each other through a `Network`."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

from bench.harness.members import WAIT_S, Line, parse_line
from bench.harness.network import FAR, NEAR, Network, kill, spawn
from bench.harness.raftos_cluster import Node, Raftos
from tests.waiting import wait_until

MEMBERS = 3


class DistantRaftos(Raftos):
    """Clients are beside the member that they use, unless they connect to one of `distant_endpoints`."""

    def __init__(self, folder: Path, network: Network, python: str = sys.executable) -> None:
        super().__init__(folder, python)
        self._network = network
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self.secret = os.urandom(32).hex()
        (folder / "secret").touch(0o600)
        (folder / "secret").write_text(self.secret)
        ports = network.ports(2 * MEMBERS)
        self._endpoints = [f"http://{NEAR}:{port}" for port in ports[:MEMBERS]]
        self.distant_endpoints = [f"http://{FAR}:{port}" for port in ports[:MEMBERS]]
        voters = [
            {"id": f"m-{at}", "name": f"n{at + 1}", "peer_address": f"{FAR}:{port}",
             "endpoint": self.distant_endpoints[at]}
            for at, port in enumerate(ports[MEMBERS:])
        ]  # fmt: skip
        for at, voter in enumerate(voters):
            config = {
                "cluster": "distant", "cluster_id": "c-1", "member_id": voter["id"], "name": voter["name"],
                "data_dir": str(folder / voter["name"]), "secret_file": str(folder / "secret"),
                "api_address": f"{NEAR}:{ports[at]}", "peer_address": f"{NEAR}:{ports[MEMBERS + at]}",
                "advertised_peer_address": voter["peer_address"], "advertised_endpoint": voter["endpoint"],
                "voters": voters, "tasks": False,
            }  # fmt: skip
            (folder / f"{voter['name']}.json").write_text(json.dumps(config))
        self.set_variable("RAFTOS_TOKEN", self.secret)
        self.set_variable("RAFTOS_ENDPOINTS", ",".join(self._endpoints))

    def start(self, *more: str) -> None:
        for number in range(1, MEMBERS + 1):
            self.spawn(number)
        self.cli("kv", "put", "first", "1", "--timeout", "60s")
        self.settle()

    def spawn(self, number: int) -> None:
        command = [self.python, "-P", "-m", "raftos", "--config", str(self.folder / f"n{number}.json")]
        self._processes[number] = spawn(
            self._network.with_slow_syncs(command), self.folder / f"n{number}.log"
        )

    def kill(self, number: int) -> None:
        kill(self._processes[number])

    def nodes(self) -> list[Node]:
        leader = json.loads(self.cli("status", "-o", "json"))["leader"]
        nodes = [
            Node(number, f"n{number}", process.pid, self._endpoints[number - 1])
            for number, process in self._processes.items()
        ]
        return sorted(nodes, key=lambda node: node.name != leader)

    def fill_large(self, keys: int, value_bytes: int) -> None:
        """Write `keys` random values through the leader."""
        command = [sys.executable, "-m", "bench.harness.write_load", "fill",
                   "--endpoint", self.nodes()[0].endpoint,
                   "--keys", str(keys), "--value-bytes", str(value_bytes), "--in-flight", "32"]  # fmt: skip
        subprocess.run(command, check=True, input=b"", stdout=subprocess.DEVNULL, env=self._environment)

    def logged(self, number: int, event: str) -> Line:
        """Wait until a member has logged `event`, and return the first such line."""

        def found() -> list[Line]:
            lines = map(parse_line, (self.folder / f"n{number}.log").read_text().splitlines())
            return [line for line in lines if line and line.event == event]

        wait_until(f"n{number} logs {event!r}", lambda: bool(found()), WAIT_S, 0.2)
        return found()[0]

    def close(self) -> None:
        for process in self._processes.values():
            kill(process)
