"""Checks the health of this node's service instances, and samples their CPU use.

Everything a check needs is in the attempt's `Allocation`, so checks resume after a restart of the daemon.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial

import psutil

from raftos.agent.attempts import Allocation, attempt_of
from raftos.agent.certificates import InstanceCertificates
from raftos.agent.exec import EXEC_PREFIX, ExecStream
from raftos.agent.preparations import Preparations
from raftos.agent.supervisor.run import Order
from raftos.agent.supervisor_client import SupervisorClient, connect
from raftos.client.services.identity import DIRECTORY_VARIABLE
from raftos.probes.health import HealthMonitor, Prober
from raftos.rpc.agents import InstanceReport
from raftos.rpc.machines import Read
from raftos.state.domains.services import dns_name
from raftos.state.domains.tasks import port_variable
from raftos.state.domains.tasks.instance import HealthCheck

SAMPLE_S = 3.0
MARKER_POLL_S = 0.1


class InstanceMonitor:
    """`address()` is the node's address; `on_change()` is called when an instance's health changes."""

    def __init__(
        self,
        supervisor: SupervisorClient,
        address: Callable[[], str],
        on_change: Callable[[], None],
        certificates: InstanceCertificates,
        preparations: Preparations,
        is_paused: Callable[[str], bool],
    ) -> None:
        self._is_paused = is_paused
        self._preparations = preparations
        self._allocations: dict[str, Allocation] = {}
        self._supervisor = supervisor
        self._address = address
        self._certificates = certificates
        self._on_change = on_change
        self.monitors: dict[str, HealthMonitor] = {}
        """The health monitor of each running instance, by run ID."""
        self._cpu: dict[str, int] = {}

    def watch(self, run: str, taken: Allocation) -> None:
        """Start the health checks of an attempt, if it is a service instance."""
        if taken.service is not None and run not in self.monitors:
            check = taken.service.check
            self._allocations[run] = taken
            prober = Prober(check, taken.service.host, is_host_fixed=taken.service.is_host_fixed)
            self.monitors[run] = HealthMonitor(
                check,
                partial(self._check, run, check, taken, prober),
                self._on_change,
                partial(_program_start, taken),
                partial(self._is_paused, run),
            )

    def forget(self, run: str) -> None:
        """Stop the health checks of an attempt."""
        if (monitor := self.monitors.pop(run, None)) is not None:
            monitor.close()
            del self._allocations[run]

    def close(self) -> None:
        for run in list(self.monitors):
            self.forget(run)

    def reports(self) -> tuple[InstanceReport, ...]:
        """Return the health and CPU use of this node's instances, for the next heartbeat."""
        held_back = [each.run for each in self._preparations.orders if each.note.get("service")]
        reports = [
            InstanceReport(attempt_of(run).task, healthy=False, is_preparing=True) for run in held_back
        ]
        for run, monitor in self.monitors.items():
            task = attempt_of(run).task
            image = self._allocations[run].image
            if monitor.began_s is None:
                reports.append(InstanceReport(task, healthy=False, is_preparing=True, image=image))
            elif monitor.healthy is not None:
                running_ms = round(1000 * (time.monotonic() - monitor.began_s))
                reports.append(
                    InstanceReport(
                        task,
                        healthy=monitor.healthy,
                        detail=monitor.detail,
                        cpu=self._cpu.get(run),
                        is_preparing=False,
                        running_ms=running_ms,
                        image=image,
                    )
                )
        return tuple(reports)

    async def sample_cpu(self) -> None:
        """Sample the instances' CPU use until cancelled.

        An instance counts once it has been healthy: start-up work is not load.
        """
        before: dict[str, int] = {}
        before_s = time.monotonic()
        while True:
            await asyncio.sleep(SAMPLE_S)
            used: dict[str, int] = {}
            if healthy := {run for run, monitor in self.monitors.items() if monitor.was_healthy}:
                with suppress(TimeoutError):
                    async with asyncio.timeout(SAMPLE_S):
                        pids = {
                            pid: run for pid, run in (await self._supervisor.pids()).items() if run in healthy
                        }
                    used = await asyncio.to_thread(cpu_ms, pids)
            elapsed_s = time.monotonic() - before_s
            self._cpu = {
                run: round((used[run] - before[run]) / elapsed_s)
                for run in used.keys() & before.keys()
                if used[run] >= before[run]
            }
            before = used
            before_s = before_s + elapsed_s

    async def _check(self, run: str, check: HealthCheck, taken: Allocation, prober: Prober) -> str:
        """Run one health check of an instance. Return why it failed, or an empty string."""
        if check.kind == "command":
            return await self._run_command(run, check, taken)
        endpoint = _local(self._address()), next(iter(taken.ports.values()), 0)
        assert taken.service is not None
        if check.kind == "http" and taken.service.tls:
            context = self._certificates.identity_of(run).client_context()
            return await prober(*endpoint, context, dns_name(taken.service.name))
        return await prober(*endpoint)

    async def _run_command(self, run: str, check: HealthCheck, taken: Allocation) -> str:
        """Run a command health check as the instance's user. Return why it failed, or an empty string."""
        assert taken.account is not None
        variables = {port_variable(name): str(port) for name, port in taken.ports.items()}
        if taken.ports:
            variables["PORT"] = str(next(iter(taken.ports.values())))
        if taken.service and taken.service.tls:
            variables[DIRECTORY_VARIABLE] = str(self._certificates.folder(run))
        order = Order(
            f"{EXEC_PREFIX}{secrets.token_hex(8)}",
            ["/bin/sh", "-c", check.command],
            {**variables, "RAFTOS_TASK_ADDRESS": _local(self._address())},
            folder=taken.folder,
            **taken.account._asdict(),
        )
        with closing(ExecStream(connect(self._supervisor.folder))) as session:
            await session.begin(order)
            position = 0
            while not (
                page := await session.read(Read(node="", session="", after=position, wait_ms=1_000))
            ).ended:
                position = page.next
        return "" if page.exit_code == 0 else f"the check command exited with code {page.exit_code}"


async def _program_start(taken: Allocation) -> None:
    """Wait while the job launcher fetches inputs and libraries, which has its own deadlines."""
    while taken.start_marker and not os.path.lexists(taken.start_marker):  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(MARKER_POLL_S)


def _local(address: str) -> str:
    """Return the node's address if an interface has it, which behind NAT none does; else loopback."""
    with (
        suppress(OSError),
        socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as test,
    ):
        test.bind((address, 0))
        return address or "127.0.0.1"
    return "127.0.0.1"


def cpu_ms(pids: dict[int, str]) -> dict[str, int]:
    """Return the CPU time of each run's processes and of their children that have exited."""
    totals: Counter[str] = Counter()
    for pid, run in pids.items():
        with suppress(psutil.Error):
            totals[run] += round(1000 * sum(psutil.Process(pid).cpu_times()[:4]))
    return totals
