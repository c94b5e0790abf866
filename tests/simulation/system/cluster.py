"""A cluster of shipped daemons and SDK clients on simulated hosts. `simulate` runs a scenario on it."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path

from raftos import AsyncClient
from raftos.config import AgentConfig, Config, Voter
from raftos.errors import StartupError, Unavailable
from raftos.levels import LEVEL
from raftos.node.agent import serve_tasks
from raftos.node.directory import DataDirectory
from raftos.node.journal_marker import JournalMarker
from raftos.node.main import running
from raftos.security.keys import administrator
from tests.simulation.history import Violation
from tests.simulation.system.disk import Disk
from tests.simulation.system.network import Network
from tests.simulation.system.replacements import replaced
from tests.simulation.system.runtime import Process, Runtime
from tests.simulation.system.supervisor import Supervisor

SECRET = b"s" * 32
TOKEN = str(administrator(SECRET))
API_PORT, PEER_PORT = 80, 81
SINGLETON = "singleton"
"""The name of the service that must never run twice."""


def simulate(
    scenario, seed=0, *, members=3, agents=0, agent_clock_rate=1.0, trace=True, prepare=None, **settings
):
    """Run `await scenario(cluster)`, and return a digest of every step. Raises Violation.

    `settings` go into the members' configuration. Members run tasks only with `tasks=True`.
    `prepare(cluster)` runs before the first boot.
    """

    async def main():
        if prepare:
            prepare(cluster)
        await cluster.start()
        await scenario(cluster)

    runtime = Runtime(seed, trace=trace)
    runtime.network = Network(runtime)
    with tempfile.TemporaryDirectory(prefix="raftos-sim-", dir="/dev/shm") as folder:
        cluster = Cluster(runtime, Path(folder), members, agents, settings)
        for host in cluster.agents:
            host.clock_rate = agent_clock_rate
        runtime.current = Process(runtime, cluster.add_host("scenario"))
        with replaced(runtime) as cluster.patch:
            task = runtime.current.start(main()).main
            try:
                runtime.run_until(task.done)
                task.result()
                return runtime.digest.hexdigest()
            finally:
                for process in runtime.processes:
                    process.kill()
                runtime.run_until(lambda: not runtime.processes)


class Host:
    def __init__(self, name, address, folder):
        self.name, self.address = name, address
        self.endpoint = f"http://{address}:{API_PORT}"
        self.disk = Disk(folder / name)
        self.clock_rate = 1.0
        self.sync_s = 0.0
        self.process = self.driver = self.supervisor = None
        self.node_id = name
        self.boots = 0
        self.seeds = ()
        self.given_endpoints = ()
        """What an agent is started with, instead of the members' endpoints."""
        self.advertised = address
        self.may_be_rejected, self.rejection = False, None
        """Whether the daemon may exit as a copy, and the error with which it last did."""
        self.membership = {}
        """The settings that it got by joining the cluster."""
        self.has_cold_disk = False
        self.is_retired = False
        """Whether it stays off when a fault heals."""

    def __repr__(self):
        return self.name


class Cluster:
    def __init__(self, runtime, folder, members, agents, settings):
        self.runtime, self.network, self.random = runtime, runtime.network, runtime.random
        self._folder, self._settings = folder, {"tasks": False, "scan_interval_ms": 0, **settings}
        self.patch = None
        """A `MonkeyPatch` that lasts for the run."""
        self.hosts = []
        self.members = [self.add_host(f"n{number + 1}") for number in range(members)]
        self.agents = [self.add_host(f"a{number + 1}") for number in range(agents)]
        self.nodes = [*self.members, *self.agents]
        self._voters = tuple(
            Voter(each.name, each.name, f"{each.address}:{PEER_PORT}", each.endpoint) for each in self.members
        )
        self.started = []
        """Every command that was started."""
        self.succeeded = set()
        """The task and result of every command that exited with 0."""

    def add_host(self, name):
        self.hosts.append(Host(name, f"127.0.0.{len(self.hosts) + 1}", self._folder))
        return self.hosts[-1]

    def client(self, *members, **options):
        endpoints = [host.endpoint for host in members or self.members]
        return AsyncClient(**{"endpoints": endpoints, "token": TOKEN, **options})

    def spawn(self, name, coroutine):
        """Run a coroutine on a new host, and return the host."""
        host = self.add_host(name)
        host.process = Process(self.runtime, host).start(coroutine)
        return host

    async def start(self):
        for host in self.nodes:
            self.boot(host)
        await self.until(
            "bootstrap",
            lambda: all(host.driver and host.driver._machine.level == LEVEL for host in self.members),
        )
        await asyncio.sleep(3)  # Agents register, and the leader places the groups of chunks.

    async def until(self, what, condition, limit_s=30.0, poll_s=0.05):
        """Wait until a function or coroutine function returns a true value, and return that."""
        deadline_s = self.runtime.now_s + limit_s
        while self.runtime.now_s < deadline_s:
            with suppress(Unavailable):
                value = condition()
                if value := await value if asyncio.iscoroutine(value) else value:
                    return value
            await asyncio.sleep(poll_s)
        raise Violation(f"no progress within {limit_s:g} s: {what}")

    def leader(self):
        """The running member that leads in the highest term, if any."""
        cores = {host: host.driver._replica.core for host in self.members if host.driver}
        return max(
            (host for host in cores if cores[host].is_leader), key=lambda host: cores[host].term, default=None
        )

    def followers(self):
        return [host for host in self.members if host is not self.leader()]

    def commands(self):
        """The host of each running command."""
        return {
            each: host for host in self.hosts if host.supervisor for each in host.supervisor.running.values()
        }

    @contextmanager
    def isolated(self, *hosts, port=None):
        others = [host for host in self.hosts if host not in hosts]
        with self.network.delayed(hosts, others, port=port), self.network.delayed(others, hosts, port=port):
            yield

    def boot(self, host):
        if host.is_retired:
            return
        if host.supervisor is None:
            host.boots += 1
            host.supervisor = Supervisor(self._on_start, self.succeeded)
            Process(self.runtime, host, f"{host}-supervisor").start(host.supervisor.serve())
        if host.process is None:
            host.process = Process(self.runtime, host).start(self._run_daemon(host, host.disk.path))

    def copy(self, host):
        """Return a new, stopped host with a snapshot of a host's disk."""
        copy = self.add_host(f"{host.node_id}-copy{len(self.hosts)}")
        copy.node_id, copy.may_be_rejected = host.node_id, True
        shutil.copytree(host.disk.path, copy.disk.path, dirs_exist_ok=True)
        copy.disk.crash(loses_unsynced=False)
        return copy

    async def _run_daemon(self, host, folder):
        is_member = host.membership or any(each.id == host.node_id for each in self._voters)
        try:
            await (self._run_member if is_member else self._run_agent)(host, folder)
        except StartupError as error:
            if not host.may_be_rejected:
                raise
            if host.process is asyncio.get_running_loop():
                host.rejection = error
                self.kill(host)

    def kill(self, host, *, power_cut=False):
        """Kill a host's daemon. A power cut also ends its commands, and loses its unsynced writes."""
        for process in self.runtime.processes:
            if process is host.process or (power_cut and process.host is host):
                process.kill()
        host.process = host.driver = None
        if power_cut:
            host.supervisor = None
        host.disk.crash(loses_unsynced=power_cut)

    async def _run_member(self, host, folder):
        config = Config(
            **_identity(host, folder) | {"voters": self._voters} | host.membership,
            cluster_id="simulated",
            secret_file="",
            cold_dir=str(folder / "cold") if host.has_cold_disk else None,
            peer_seeds=tuple(f"{each.address}:{PEER_PORT}" for each in host.seeds),
            advertised_peer_address=f"{host.advertised}:{PEER_PORT}",
            advertised_endpoint=f"http://{host.advertised}:{API_PORT}",
            peer_address=f"{host.address}:{PEER_PORT}",
            api_address=f"{host.address}:{API_PORT}",
            **self._settings,
        )
        listener, marker = self.network.bind(host.address, API_PORT), JournalMarker(folder / "member", config)
        with DataDirectory(config) as directory:
            directory.claim()
            async with running(config, (SECRET,), directory, listener, marker) as driver:
                if host.process is asyncio.get_running_loop():
                    host.driver = driver
                await asyncio.shield(driver.failed)

    async def _run_agent(self, host, folder):
        endpoints = host.given_endpoints or tuple(member.endpoint for member in self.members)
        await serve_tasks(
            AgentConfig(**_identity(host, folder), endpoints=endpoints, token=TOKEN), folder / "agent.json"
        )

    def _on_start(self, command):
        self.runtime.note("thawed" if command in self.started else "started", command.order.run)
        if command not in self.started:
            self.started.append(command)
        rivals = [
            other
            for other in self.started
            if other.task == command.task or other.service == command.service == SINGLETON
        ]
        self.runtime.require(rivals[-1] is command, f"{command.order.run} ran after {rivals[-1].order.run}")
        same = {
            f"{other.order.run} on {host}"
            for other, host in self.commands().items()
            if other in rivals and not other.is_frozen
        }
        self.runtime.require(len(same) <= 1, f"attempts overlap: {sorted(same)}")


def _identity(host, folder):
    return {
        "cluster": "simulated",
        "member_id": host.node_id,
        "name": host.node_id,
        "data_dir": str(folder / "data"),
    }
