"""Runs Patroni's PostgreSQL failover with raftos in place of etcd: `tox -e patroni`, as root.

With two PostgreSQL nodes and three members, it kills the raftos leader, then the primary, and then stops all
members. Each step is printed with its duration. The program fails if an acknowledged row is missing or a step
is too slow. Needs Debian's `patroni` and `postgresql`; Debian's Python writes the rows, since it has
`psycopg2`. With `--own-certificate`, Patroni trusts only the root of a company's CA.
"""

from __future__ import annotations

import http.client
import json
import os
import pwd
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.cluster.harness.daemons import Cluster, running_cluster
from tests.company_ca import NAME, CompanyCa
from tests.ports import free_port

POSTGRES = "postgres"
PASSWORD = "patroni's own"
PACKAGES = "patroni postgresql python3-etcd python3-idna"

_SETTINGS = """
scope: demo
name: {name}
restapi: {{listen: "127.0.0.1:{rest}", connect_address: "127.0.0.1:{rest}"}}
etcd3: {{{connection}, username: patroni, password: "{password}"}}
bootstrap:
  dcs:
    {{ttl: 20, loop_wait: 2, retry_timeout: 5, synchronous_mode: true, postgresql: {{use_pg_rewind: true,
      parameters: {{wal_log_hints: "on", max_connections: 20, shared_buffers: 16MB}}}}}}
  initdb: [{{encoding: UTF8}}, data-checksums]
postgresql:
  listen: "127.0.0.1:{port}"
  connect_address: "127.0.0.1:{port}"
  data_dir: {folder}/{name}
  bin_dir: {binaries}
  pgpass: {folder}/{name}.pass
  pg_hba:
    - local all all trust
    - host all all 127.0.0.1/32 trust
    - host replication all 127.0.0.1/32 trust
  authentication:
    superuser: {{username: postgres, password: x}}
    replication: {{username: copies, password: x}}
  parameters: {{unix_socket_directories: "{folder}"}}
"""
_WRITER = """
import sys, time
import psycopg2
ports, last, number, db = sys.argv[1], time.monotonic(), 0, None
while True:
    number += 1
    try:
        if db is None:
            db = psycopg2.connect(host="127.0.0.1,127.0.0.1", port=ports, user="postgres", dbname="postgres",
                                  target_session_attrs="read-write", connect_timeout=2)
            db.autocommit = True
            db.cursor().execute("CREATE TABLE IF NOT EXISTS written (number int)")
        db.cursor().execute("INSERT INTO written VALUES (%s)", (number,))
        now = time.monotonic()
        print(number, round(now - last, 3), flush=True)
        last = now
    except psycopg2.Error:
        db = None
    time.sleep(0.05)
"""


class Node:
    """One PostgreSQL server and the Patroni process that manages it."""

    def __init__(self, name: str, folder: Path, connection: str, ports: tuple[int, int]) -> None:
        self.name, self.port, self._rest = name, ports[0], ports[1]
        self._folder = folder
        binaries = max(Path("/usr/lib/postgresql").glob("*/bin"))
        self._settings = folder / f"{name}.yml"
        self._settings.write_text(
            _SETTINGS.format(
                name=name,
                rest=self._rest,
                connection=connection,
                password=PASSWORD,
                port=self.port,
                folder=folder,
                binaries=binaries,
            )
        )
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        as_postgres = f"setpriv --reuid {POSTGRES} --regid {POSTGRES} --clear-groups"
        script = f'mount --bind hosts /etc/hosts && exec {as_postgres} patroni "$0"'
        with (self._folder / f"{self.name}.log").open("ab") as log:
            self._process = subprocess.Popen(
                ["unshare", "-m", "sh", "-c", script, self._settings], stdout=log, stderr=log,
                cwd=self._folder, env={"PATH": os.environ["PATH"], "LC_ALL": "C.UTF-8"},
            )  # fmt: skip

    def kill(self) -> None:
        """Kill Patroni and PostgreSQL together, as in a power failure."""
        postmaster = int((self._folder / self.name / "postmaster.pid").read_text().splitlines()[0])
        assert self._process is not None
        self._process.kill()
        os.kill(postmaster, signal.SIGKILL)
        self._process.wait()

    def stop(self) -> None:
        if self._process is not None and self._process.poll() is None:
            self._process.terminate()
            self._process.wait(30)

    def ask(self, path: str) -> dict[str, Any]:
        """GET a path of Patroni's REST API. Returns an empty dict if it does not respond."""
        connection = http.client.HTTPConnection("127.0.0.1", self._rest, timeout=2)
        try:
            connection.request("GET", path)
            found: dict[str, Any] = json.load(connection.getresponse())
        except (OSError, ValueError, http.client.HTTPException):
            return {}
        finally:
            connection.close()
        return found

    def leads(self) -> bool:
        state = self.ask("/patroni")
        return state.get("role") in {"master", "primary"} and state.get("state") == "running"

    def is_synchronous(self) -> bool:
        """Whether this node is the synchronous standby, which has every acknowledged row."""
        members = self.ask("/cluster").get("members", [])
        return any(each["name"] == self.name and each["role"] == "sync_standby" for each in members)


class Steps:
    """Prints each step with its duration. `failed` lists the steps that exceeded their limit."""

    def __init__(self) -> None:
        self._began_s = time.monotonic()
        self.failed: list[str] = []

    def say(self, text: str) -> None:
        print(f"{time.monotonic() - self._began_s:6.1f} s  {text}", flush=True)

    def until(self, what: str, reached: Callable[[], bool], limit_s: float) -> None:
        began_s = time.monotonic()
        while not reached():
            if time.monotonic() - began_s > 2 * limit_s:
                break
            time.sleep(0.1)
        took_s = time.monotonic() - began_s
        self.say(f"{what}: {took_s:.1f} s (at most {limit_s:g})")
        if took_s > limit_s:
            self.failed.append(what)


class Writes:
    """Reads the writer's output: the acknowledged rows, and the delay before each."""

    def __init__(self, file: Path) -> None:
        self._file = file

    def _lines(self) -> list[tuple[int, float]]:
        return [
            (int(number), float(gap)) for number, gap in map(str.split, self._file.read_text().splitlines())
        ]

    def acknowledged(self) -> set[int]:
        return {number for number, _ in self._lines()}

    def longest_gap_s(self, since: int) -> float:
        """The longest delay between acknowledged rows, ignoring the first `since` rows."""
        return max((gap for _, gap in self._lines()[since:]), default=0.0)

    def __len__(self) -> int:
        return len(self._lines())


@contextmanager
def writing(folder: Path, nodes: list[Node]) -> Iterator[Writes]:
    with (folder / "written").open("w+") as written:
        ports = ",".join(str(node.port) for node in nodes)
        process = subprocess.Popen(["/usr/bin/python3", "-c", _WRITER, ports], stdout=written)
        try:
            yield Writes(folder / "written")
        finally:
            process.terminate()
            process.wait()


def use_own_certificate(cluster: Cluster, folder: Path) -> str:
    """Configure the members as the manual says, and return Patroni's settings for them."""
    company = CompanyCa(folder)
    cluster.dev.enable_tls()
    cluster.take(cluster.directory, cluster.dev)
    for member in cluster.members:
        endpoint = f"https://{NAME}:{member.etcd_port}"
        cluster.configure(member, advertised_etcd_endpoint=endpoint, **company.settings)
    # With only one host, Patroni depends on the member list.
    return f'hosts: ["{NAME}:{cluster.members[0].etcd_port}"], protocol: https, cacert: "{company.root_file}"'


def run(cluster: Cluster, folder: Path, connection: str, steps: Steps) -> None:
    (folder / "hosts").write_text(f"127.0.0.1 localhost {NAME}\n")
    ports = [(free_port(), free_port()) for _ in range(2)]
    first, second = (Node(f"pg{place}", folder, connection, each) for place, each in enumerate(ports, 1))
    try:
        first.start()
        steps.until("the first node leads", first.leads, 60)
        second.start()
        steps.until("the second one has a copy", second.is_synchronous, 60)
        with writing(folder, [first, second]) as writes:
            time.sleep(3)
            inject_failures(cluster, first, second, writes, steps)
        present = {int(row) for row in query(first, second, "SELECT number FROM written").split()}
        missing = writes.acknowledged() - present
        steps.say(f"{len(writes)} rows were acknowledged, {len(missing)} of them are missing")
        if missing:
            steps.failed.append("every acknowledged row is there")
    finally:
        first.stop()
        second.stop()


def inject_failures(cluster: Cluster, first: Node, second: Node, writes: Writes, steps: Steps) -> None:
    before = len(writes)
    leader = cluster.leader()
    cluster.kill(leader)
    time.sleep(10)
    gap_s = writes.longest_gap_s(before)
    steps.say(f"the leader of raftos is killed: longest gap between rows {gap_s:.2f} s (at most 1)")
    if gap_s > 1 or not first.leads():
        steps.failed.append("the primary stays when raftos loses its leader")
    cluster.start(leader)
    first.kill()
    steps.until("the primary is killed, the other one leads", second.leads, 25)
    first.start()
    steps.until("the old one is back as a copy", first.is_synchronous, 90)
    cluster.stop()
    steps.until("all members stop, the primary turns read-only", lambda: not second.leads(), 20)
    cluster.start()
    steps.until("they are back, and writes go on", lambda: first.leads() or second.leads(), 20)
    time.sleep(3)


def query(first: Node, second: Node, statement: str) -> str:
    port = (first if first.leads() else second).port
    command = ["psql", "-h", "127.0.0.1", "-p", str(port), "-U", POSTGRES, "-At", "-c", statement]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def main() -> int:
    if not shutil.which("patroni"):
        sys.exit(f"patroni is not installed; on Debian: apt-get install {PACKAGES}")
    steps = Steps()
    with tempfile.TemporaryDirectory(prefix="raftos-patroni-") as name:
        folder = Path(name)
        owner = pwd.getpwnam(POSTGRES)
        (folder / "nodes").mkdir()
        os.chown(folder / "nodes", owner.pw_uid, owner.pw_gid)
        folder.chmod(0o755)
        with running_cluster(folder / "raftos", 3) as cluster:
            cluster.dev.record.etcd = True
            cluster.dev.assign_ports(None)
            connection = f"hosts: {[f'127.0.0.1:{member.etcd_port}' for member in cluster.members]}"
            if "--own-certificate" in sys.argv:
                connection = use_own_certificate(cluster, folder)
            cluster.start()
            cluster.settle()
            assert not cluster.cli(
                "user",
                "put",
                "patroni",
                "--role",
                "user",
                "--policy",
                "unrestricted",
                stdin=f"{PASSWORD}\n".encode(),
            ).exit_code
            run(cluster, folder / "nodes", connection, steps)
    for what in steps.failed:
        print(f"FAILED: {what}")
    return 1 if steps.failed else 0


if __name__ == "__main__":
    sys.exit(main())
