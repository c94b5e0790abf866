"""A three-member raftos cluster for benchmarks, started by `raftos dev start` in its own RAFTOS_HOME."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from bench.harness.figures import Load
from bench.harness.watchers import Crowd

WRK = Path(__file__).parents[1] / "wrk"
SETTLE_TIMEOUT_S = 30.0


class Node(msgspec.Struct, frozen=True):
    """A member as listed by `raftos dev status`. `number` is 1-based, as in the `dev` commands."""

    number: int
    name: str
    pid: int
    endpoint: str


class Raftos:
    """A raftos dev cluster. `close()` stops every process that it started."""

    def __init__(self, folder: Path, python: str = sys.executable) -> None:
        self.python = python
        self._client_python = sys.executable
        self._program = Path(python).absolute().with_name("raftos")
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self._environment = {**os.environ, "RAFTOS_HOME": str(folder)}
        self._environment.pop("RAFTOS_ENDPOINTS", None)
        if python != sys.executable:  # Its members must not import raftos from the working directory.
            self._environment["PYTHONSAFEPATH"] = "1"

    def cli(self, *arguments: str, stdin: str | None = None) -> str:
        """Run the CLI and return its stdout. Raises RuntimeError with its stderr on failure."""
        command = [str(self._program), *arguments]
        done = subprocess.run(
            command, input=stdin, check=False, capture_output=True, text=True, env=self._environment
        )
        if done.returncode:
            raise RuntimeError(f"{' '.join(command)} failed with {done.returncode}: {done.stderr}")
        return done.stdout

    def run_script(self, script: Path, *arguments: str) -> str:
        """Run a script with this cluster's version of the SDK, and return its stdout."""
        return subprocess.check_output(
            [self.python, "-P", script, *arguments], text=True, env=self._environment
        )

    def start_script(self, script: Path) -> subprocess.Popen[str]:
        """Like `run_script`, but return the process, with pipes for its input and output."""
        pipe = subprocess.PIPE
        return subprocess.Popen(
            [self.python, "-P", script], stdin=pipe, stdout=pipe, text=True, env=self._environment
        )

    def start(self, *more: str) -> None:
        """Start three members and return after the first acknowledged write."""
        self.cli("dev", "start", "--nodes", "3", "--detach", *more)
        self.cli("kv", "put", "first", "1")

    def set_variable(self, name: str, value: str) -> None:
        """Set an environment variable for later commands and the members that they start."""
        self._environment[name] = value

    def use_own_sdk(self, source: Path) -> None:
        """Run the loads with this cluster's version, if its source tree has their client."""
        if (source / "bench/harness/client.py").exists():
            self._client_python = self.python
            self.set_variable("PYTHONPATH", str(source))

    def log_in(self, role: str) -> None:
        """Use a new token with this role for later commands and load clients."""
        policy = () if role == "admin" else ("--policy", "unrestricted")
        self._environment["RAFTOS_TOKEN"] = self.cli("token", "create", "--role", role, *policy).strip()

    def _dev_status(self) -> dict[str, Any]:
        status: dict[str, Any] = json.loads(self.cli("dev", "status", "-o", "json"))
        return status

    def nodes(self) -> list[Node]:
        """Return all members, the leader first."""
        status = self._dev_status()
        nodes = [
            Node(number, node["name"], node["pid"], node["endpoint"])
            for number, node in enumerate(status["nodes"], 1)
        ]
        return sorted(nodes, key=lambda node: node.name != status["leader"])

    def pids(self) -> list[int]:
        return [node.pid for node in self.nodes()]

    def settle(self) -> None:
        """Wait until all members are alive and have the same applied index."""
        deadline = time.monotonic() + SETTLE_TIMEOUT_S
        while time.monotonic() < deadline:
            members = json.loads(self.cli("status", "-o", "json"))["nodes"]
            if all(member["state"] == "alive" for member in members) and (
                len({member["applied_index"] for member in members}) == 1
            ):
                return
            time.sleep(0.1)
        raise TimeoutError(f"the members did not settle within {SETTLE_TIMEOUT_S:.0f} s")

    def _client(self, *arguments: str) -> list[str]:
        return [self._client_python, "-m", "bench.harness.client", *arguments]

    def _run_load(self, command: Sequence[str], environment: dict[str, str]) -> Load:
        done = subprocess.run(command, check=True, stdout=subprocess.PIPE, env=environment)
        return msgspec.json.decode(done.stdout.splitlines()[-1], type=Load).check()

    def load(
        self,
        op: str,
        in_flight: int,
        seconds: float,
        *,
        follower: bool = False,
        keys: int = 1_000,
        value_bytes: int = 256,
    ) -> Load:
        """Run a closed-loop load through the SDK, against the leader or a follower. No call may fail."""
        node = self.nodes()[1 if follower else 0]
        command = self._client(
            op,
            f"--keys={keys}",
            f"--value-bytes={value_bytes}",
            "--endpoint",
            node.endpoint,
            "--in-flight",
            str(in_flight),
            "--seconds",
            str(seconds),
        )
        return self._run_load(command, self._environment)

    def write_ms(self) -> float:
        """Return the median time of a single write, which scales other bounds to this machine."""
        return self.load("put", 1, 2).p50_ms

    def wrk(self, script: str, connections: int, seconds: float) -> Load:
        """Run `wrk` against the leader, with one plain HTTP/1.1 request per `put` or `get`."""
        environment = {
            **self._environment, "RAFTOS_TOKEN": self.cli("token", "show").strip(), "BENCH_WRK": str(WRK)
        }  # fmt: skip
        command = ["wrk", "-t", "1", "-c", str(connections), "-d", f"{seconds:.0f}s", "--timeout", "10s",
                   "-s", str(WRK / f"{script}.lua"), self.nodes()[0].endpoint]  # fmt: skip
        return self._run_load(command, environment)

    def watch(self, seconds: float) -> Load:
        """Measure the latency from the start of each sequential write to its event on a follower."""
        leader, follower, *_ = self.nodes()
        command = self._client(
            "watch", "--endpoint", leader.endpoint, "--watch", follower.endpoint, "--seconds", str(seconds)
        )
        return self._run_load(command, self._environment)

    def watched_load(self, watchers: int, in_flight: int, seconds: float) -> tuple[Load, Crowd]:
        """Write to the leader while a follower has many watchers. Return the load and what they received."""
        command = [sys.executable, "-m", "bench.harness.watchers", "--watchers", str(watchers)]
        command += ["--endpoint", self.nodes()[1].endpoint]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=self._environment
        ) as crowd:
            assert crowd.stdin is not None
            assert crowd.stdout is not None
            crowd.stdout.readline()
            load = self.load("put", in_flight, seconds)
            crowd.stdin.close()
            return load, msgspec.json.decode(crowd.stdout.read(), type=Crowd)

    def chat_readings(self, messages: int) -> dict[str, Load]:
        """Fill a chat with `messages` messages, and measure reads on a follower."""
        command = [sys.executable, "-m", "bench.data.chat", "--messages", str(messages)]
        command += ["--endpoint", self.nodes()[1].endpoint]
        done = subprocess.run(command, check=True, stdout=subprocess.PIPE, env=self._environment)
        return msgspec.json.decode(done.stdout, type=dict[str, Load])

    def machines(self, op: str, seconds: float, *more: str) -> dict[str, Any]:
        """Run a `bench.harness.simulated_nodes` measurement with simulated nodes, and return its result."""
        command = [
            sys.executable,
            "-m",
            "bench.harness.simulated_nodes",
            op,
            "--seconds",
            str(seconds),
            *more,
        ]
        done = subprocess.run(command, check=True, stdout=subprocess.PIPE, env=self._environment)
        found: dict[str, Any] = json.loads(done.stdout)
        return found

    @contextmanager
    def simulated_nodes(self) -> Iterator[None]:
        """Add 100 simulated nodes to the cluster for the duration of the block."""
        command = [sys.executable, "-m", "bench.harness.simulated_nodes", "stay"]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=self._environment
        ) as process:
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdout.readline()
            yield
            process.stdin.close()

    def fill(self, keys: int, value_bytes: int = 256) -> None:
        command = self._client(
            "fill",
            "--endpoint",
            self.nodes()[0].endpoint,
            "--keys",
            str(keys),
            f"--value-bytes={value_bytes}",
        )
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env=self._environment)

    def failover_gap_ms(self, seconds: float, *, pause: bool = False) -> float:
        """Kill or pause the leader after one second of writes; return the largest acknowledgement gap."""
        nodes = self.nodes()
        leader = nodes[0]
        endpoints = [part for node in nodes for part in ("--endpoint", node.endpoint)]
        command = self._client("failover", *endpoints, "--seconds", str(seconds))
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=self._environment) as writer:
            assert writer.stdout is not None
            writer.stdout.readline()
            time.sleep(1)
            self.cli("dev", "pause" if pause else "kill", str(leader.number))
            gap = float(json.loads(writer.stdout.readline())["gap_ms"])
        self.cli("dev", "resume" if pause else "restart", str(leader.number))
        self.settle()
        return gap

    def close(self) -> None:
        self.cli("dev", "stop")
