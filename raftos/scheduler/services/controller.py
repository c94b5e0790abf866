"""Runs the service planner and the checks of external instances for as long as this member leads."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from traceback import format_exc

import structlog
from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from raftos.common.health import HealthMonitor, probe
from raftos.errors import RaftosError
from raftos.member.health.alarms import SUSPENDED
from raftos.member.member import Member
from raftos.rpc.cluster import Alarm
from raftos.scheduler.heartbeats import HeartbeatTracker
from raftos.scheduler.services.planner import ServicePlanner
from raftos.scheduler.services.view import ServiceView, read_services
from raftos.state.command import Command
from raftos.state.domains.services import SERVICES, HealthCheck
from raftos.state.domains.services.steps import MarkExternal
from raftos.state.domains.tasks import RUNNING
from raftos.state.tally import SCHEDULING

TICK_S = 0.5
PAUSE_S = 0.02
"""The shortest time between two rounds."""
COMMANDS_AT_ONCE = 500

Submit = Callable[[Sequence[Command]], Awaitable[object]]
_log = structlog.get_logger(__name__)


class ServiceController:
    def __init__(self, member: Member, tracker: HeartbeatTracker, term: int, submit: Submit) -> None:
        self._member = member
        self._nodes = tracker.cache.nodes
        self._term = term
        self._submit = submit
        self._planner = ServicePlanner(tracker, term)
        self._services: list[ServiceView] = []
        self._monitors: dict[tuple[tuple[str, int], HealthCheck], HealthMonitor] = {}
        self._woken = asyncio.Event()
        self.wake = tracker.on_health_change = self._woken.set
        self._task = asyncio.create_task(self._run(), name="services")

    def close(self) -> None:
        self._task.cancel()
        for monitor in self._monitors.values():
            monitor.close()

    async def _run(self) -> None:
        while True:
            self._woken.clear()
            try:
                await self._round()
            except RaftosError as error:
                _log.warning("services: the next round tries again", code=error.code, reason=error.message)
            except Exception:  # noqa: BLE001 - a bug in one round must not end the planning
                _log.error("services: a round failed unexpectedly", traceback=format_exc())
            await asyncio.sleep(PAUSE_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(TICK_S):
                    await self._woken.wait()

    async def _round(self) -> None:
        member = self._member
        is_needed = member.machine.tallies.get(SERVICES) and member.machine.limits.get(SCHEDULING) != 0
        self._services = (await member.read_at_once(read_services))[1] if is_needed else []
        commands = self._check_externals() + self._planner.plan(
            self._services, member.consensus.cluster_time_ms()
        )
        for at in range(0, len(commands), COMMANDS_AT_ONCE):
            await self._submit(commands[at : at + COMMANDS_AT_ONCE])

    def _check_externals(self) -> list[Command]:
        commands: list[Command] = []
        unused = set(self._monitors)
        for service in self._services:
            head = (service.record.name, self._term, service.record.revision)
            for each in service.externals:
                key = (each.endpoint, each.check)
                unused.discard(key)
                if key not in self._monitors:
                    self._monitors[key] = HealthMonitor(
                        each.check, partial(probe, each.check, *each.endpoint), self.wake
                    )
                monitor = self._monitors[key]
                if monitor.healthy is not None and each.phase != (
                    "healthy" if monitor.healthy else "unhealthy"
                ):
                    commands.append(MarkExternal(*head, each.endpoint, monitor.healthy, monitor.detail))
        for key in unused:
            self._monitors.pop(key).close()
        return commands

    def alarms(self) -> tuple[Alarm, ...]:
        count = sum(bool(each.suspended) and not each.record.stopped for each in self._services)
        message = (
            f"{count} service(s) cannot start instances because their owner may no longer run tasks; find "
            "them with `raftos service ls`, and use `service chown` or `service rm`"
        )
        return (Alarm(SUSPENDED, message),) if count else ()

    def metrics(self) -> Iterator[Metric]:
        labels = ["service_name"]  # Kubernetes service discovery sets the label `service`.
        desired = GaugeMetricFamily("raftos_service_desired_instances", "Instances wanted.", labels=labels)
        healthy = GaugeMetricFamily(
            "raftos_service_healthy_instances", "Instances in discovery.", labels=labels
        )
        launches = CounterMetricFamily("raftos_service_launches", "Instances launched.", labels=labels)
        alive = {name for name, node in self._nodes.items() if node.alive}
        for service in self._services:
            record, name = service.record, [service.record.name]
            phases = [
                each.phase for each in service.instances if each.task_state == RUNNING and each.node in alive
            ]
            phases += [each.phase for each in service.externals]
            desired.add_metric(name, len(phases) if record.settings.mode == "external" else record.desired)
            healthy.add_metric(name, phases.count("healthy"))
            launches.add_metric(name, record.launches)
        yield from (desired, healthy, launches)
