"""A three-member etcd cluster on loopback, with default timeouts and fsync, on the same disk as raftos.

The native load generator (`peers/etcd_load.go`) is built once in the working directory.
"""

from __future__ import annotations

import base64
import json
import ssl
import subprocess
import time
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from bench.harness.figures import Load
from bench.harness.network import FAR, NEAR, PEERS, Network, kill, spawn
from tests.ports import free_port

START_TIMEOUT_S = 30.0


class _Header(msgspec.Struct):
    member_id: str


class _Status(msgspec.Struct):
    """The response of `/v3/maintenance/status`. Ids are decimal strings."""

    header: _Header
    leader: str = ""


class Etcd:
    """An etcd cluster. `close()` stops every process that it started."""

    def __init__(
        self,
        folder: Path,
        members: int = 3,
        network: Network | None = None,
        options: Sequence[str] = (),
        *,
        tls: bool = False,
    ) -> None:
        self._options = list(options)
        self.token = ""
        self._login: dict[str, str] = {}
        self._key = b"a"
        self._tls = ssl._create_unverified_context() if tls else None  # noqa: S323, SLF001 - the benchmark's own certificate
        scheme = "https" if tls else "http"
        self._network = network
        self._folder = folder
        folder.mkdir(parents=True)
        self._generator = folder.parent / "etcd_load"
        host = NEAR if network else FAR
        ports = network.ports(2 * members) if network else [free_port() for _ in range(2 * members)]
        self.endpoints = [f"{scheme}://{host}:{port}" for port in ports[:members]]
        self._listeners = [f"{scheme}://{host}:{port}" for port in ports[members:]]
        self._peers = [f"{scheme}://{FAR}:{port}" for port in ports[members:]]
        self._processes: list[subprocess.Popen[bytes]] = []

    def start(self) -> None:
        """Start all members and return after the first acknowledged write."""
        self._processes = [self._spawn(number) for number in range(len(self.endpoints))]
        deadline = time.monotonic() + START_TIMEOUT_S
        while not self._write(self.endpoints[0]):
            if time.monotonic() > deadline:
                raise TimeoutError(f"etcd took no write within {START_TIMEOUT_S:.0f} s; see {self._folder}")
            time.sleep(0.005)

    def _spawn(self, number: int) -> subprocess.Popen[bytes]:
        name = f"e{number}"
        endpoint = self.endpoints[number]
        peer = self._peers[number]
        cluster = ",".join(f"e{index}={address}" for index, address in enumerate(self._peers))
        command = ["etcd", "--name", name, "--data-dir", str(self._folder / name),
                   "--listen-client-urls", endpoint, "--advertise-client-urls", endpoint,
                   "--listen-peer-urls", self._listeners[number], "--initial-advertise-peer-urls", peer,
                   "--quota-backend-bytes", str(8 << 30), *self._options,
                   "--initial-cluster", cluster, "--logger", "zap", "--log-level", "warn"]  # fmt: skip
        if self._network:
            command = self._network.with_slow_syncs(command)
        return spawn(command, self._folder / f"{name}.log")

    def require_login(self, user: str, password: str, prefix: str) -> None:
        """Enable authentication, and log in as a user who may use only the keys with this prefix."""
        self._login = {"name": user, "password": password}
        self._key = prefix.encode()
        span = self._key, self._key[:-1] + bytes([self._key[-1] + 1])
        key, range_end = (base64.b64encode(each).decode() for each in span)
        steps: list[tuple[str, dict[str, Any]]] = []
        for name in ("root", user):
            steps.append(("user/add", {"name": name, "password": password}))
            steps.append(("role/add", {"name": name}))
            steps.append(("user/grant", {"user": name, "role": name}))
        permission = {"permType": "READWRITE", "key": key, "range_end": range_end}
        for path, body in (*steps, ("role/grant", {"name": user, "perm": permission}), ("enable", {})):
            self._post(self.endpoints[0], f"/v3/auth/{path}", body, START_TIMEOUT_S)
        self.token = self._new_token(self.endpoints[0], user)

    def _new_token(self, endpoint: str, user: str) -> str:
        login = {**self._login, "name": user}
        return str(json.loads(self._post(endpoint, "/v3/auth/authenticate", login, 5))["token"])

    def _post(
        self, endpoint: str, path: str, body: dict[str, Any], timeout_s: float = 0.5, token: str = ""
    ) -> bytes:
        headers = {"Authorization": token} if token else {}
        request = urllib.request.Request(f"{endpoint}{path}", json.dumps(body).encode(), headers)
        with urllib.request.urlopen(request, timeout=timeout_s, context=self._tls) as response:
            return bytes(response.read())

    def _write(self, endpoint: str) -> bool:
        try:
            # A restarted member has forgotten its tokens.
            token = self._new_token(endpoint, self._login["name"]) if self._login else ""
            body = {"key": base64.b64encode(self._key).decode(), "value": "MQ=="}
            self._post(endpoint, "/v3/kv/put", body, token=token)
        except OSError:
            return False
        return True

    def leader(self) -> int:
        """Return the leader's 0-based index. Raises LookupError if there is none."""
        for number, endpoint in enumerate(self.endpoints):
            try:
                token = self._new_token(endpoint, "root") if self._login else ""  # Only root may ask.
                body = self._post(endpoint, "/v3/maintenance/status", {}, token=token)
            except OSError:
                continue
            status = msgspec.json.decode(body, type=_Status)
            if status.leader == status.header.member_id:
                return number
        raise LookupError("etcd has no leader")

    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    def kill(self, number: int) -> None:
        kill(self._processes[number])

    def restart(self, number: int) -> None:
        self._processes[number] = self._spawn(number)

    def _generate(self, endpoints: Sequence[str], op: str, *options: str) -> list[str]:
        if not self._generator.exists():
            subprocess.run([PEERS / "build.sh", self._generator], check=True)
        login = ":".join(self._login.values())
        return [
            str(self._generator),
            "-op",
            op,
            "-endpoints",
            ",".join(endpoints),
            f"-login={login}",
            *options,
        ]

    def load(
        self, op: str, in_flight: int, seconds: float, *, keys: int = 1_000, value_bytes: int = 256
    ) -> Load:
        """Run a closed-loop load of `put`, `get` or a mix against the leader."""
        options = ("-in-flight", str(in_flight), "-keys", str(keys), "-duration", f"{seconds}s")
        command = self._generate([self.endpoints[self.leader()]], op, *options, f"-value-bytes={value_bytes}")
        return msgspec.json.decode(
            subprocess.run(command, check=True, capture_output=True).stdout, type=Load
        ).check()

    def watch(self, seconds: float) -> Load:
        """Measure the latency from the start of each sequential write to its event on a follower."""
        leader = self.endpoints[self.leader()]
        follower = next(endpoint for endpoint in self.endpoints if endpoint != leader)
        command = self._generate([leader, follower], "watch", "-duration", f"{seconds}s")
        return msgspec.json.decode(
            subprocess.run(command, check=True, capture_output=True).stdout, type=Load
        ).check()

    def fill(self, keys: int, value_bytes: int = 256) -> None:
        command = self._generate(
            [self.endpoints[self.leader()]], "fill", "-fill", str(keys), f"-value-bytes={value_bytes}"
        )
        subprocess.run(command, check=True, capture_output=True)

    def failover_gap_ms(self, seconds: float) -> float:
        """Kill the leader after one second of writes, and return the largest gap between acknowledgements."""
        leader = self.leader()
        first = [self.endpoints[leader], *(e for e in self.endpoints if e != self.endpoints[leader])]
        command = self._generate(first, "failover", "-duration", f"{seconds}s")
        with (
            (self._folder / "failover.log").open("ab") as log,
            subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log) as writer,
        ):
            assert writer.stdout is not None
            writer.stdout.readline()
            time.sleep(1)
            self.kill(leader)
            gap = float(json.loads(writer.stdout.readline())["gap_ms"])
        self.restart(leader)
        while not self._write(self.endpoints[leader]):
            time.sleep(0.05)
        return gap

    def close(self) -> None:
        for process in self._processes:
            kill(process)
