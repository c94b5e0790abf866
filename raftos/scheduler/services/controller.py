"""Runs the service planner, checks external instances and removes volumes, while this member leads."""

from __future__ import annotations

import asyncio
import sqlite3
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from traceback import format_exc

import structlog
from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from raftos.common.timers import coalesced
from raftos.errors import RaftosError
from raftos.member.health.alarms import SERVICE_DOWN, SUSPENDED
from raftos.member.member import Member
from raftos.probes.health import HealthMonitor, Prober
from raftos.rpc.cluster import Alarm
from raftos.scheduler.heartbeats import HeartbeatTracker
from raftos.scheduler.services.outages import Outages, healthy_since
from raftos.scheduler.services.planner import ServicePlanner
from raftos.scheduler.services.view import ServiceView, read_services
from raftos.state.command import Command
from raftos.state.domains.services import SERVICES, HealthCheck, host_for_checks
from raftos.state.domains.services.steps import MarkExternal
from raftos.state.domains.transfers import StartTransfer, Transfer
from raftos.state.domains.transfers.records import unfinished
from raftos.state.domains.volumes import VOLUMES, ForgetVolume, ListVolumes, Volume
from raftos.state.domains.volumes.domain import list_volumes
from raftos.state.tally import SCHEDULING

TICK_S = 0.5
LOCKED_TICK_S = 0.1
PAUSE_S = 0.02
"""The shortest time between two rounds."""
COMMANDS_AT_ONCE = 500

Submit = Callable[[Sequence[Command]], Awaitable[object]]
_log = structlog.get_logger(__name__)


class ServiceController:
    def __init__(self, member: Member, tracker: HeartbeatTracker, term: int, submit: Submit) -> None:
        self._member = member
        self._tracker = tracker
        self._nodes = tracker.cache.nodes
        self._outages = Outages()
        self._volumes: list[Volume] = []
        self._term = term
        self._submit = submit
        self._planner = ServicePlanner(tracker, term)
        self._services: list[ServiceView] = []
        self._monitors: dict[tuple[tuple[str, int], HealthCheck, str, str], HealthMonitor] = {}
        self.has_planned = False
        """Whether the first round has secured the room of stopped services, or has failed."""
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
            self.has_planned = True
            await asyncio.sleep(PAUSE_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(
                    LOCKED_TICK_S if any(each.is_locked for each in self._services) else coalesced(TICK_S)
                ):
                    await self._woken.wait()

    async def _round(self) -> None:
        member = self._member
        is_needed = member.machine.tallies.get(SERVICES) and member.machine.limits.get(SCHEDULING) != 0
        may_transfer = (
            member.machine.level >= StartTransfer.since and member.machine.limits.get(SCHEDULING) != 0
        )

        def read(db: sqlite3.Connection) -> tuple[list[ServiceView], list[Transfer]]:
            return read_services(db) if is_needed else [], unfinished(db) if may_transfer else []

        self._services, transfers = (
            (await member.read_at_once(read))[1] if is_needed else member.read_now(read)
        )
        self._volumes = []
        if member.machine.tallies.get(VOLUMES) and member.machine.limits.get(SCHEDULING) != 0:
            self._volumes = member.read_now(lambda db: list_volumes(db, ListVolumes())).items
        now_ms = member.consensus.cluster_time_ms()
        self._outages.observe(self._services, self._nodes, now_ms)
        commands = (
            self._check_externals()
            + self._remove_volumes()
            + self._planner.plan(self._services, now_ms, transfers)
        )
        for at in range(0, len(commands), COMMANDS_AT_ONCE):
            await self._submit(commands[at : at + COMMANDS_AT_ONCE])

    def _remove_volumes(self) -> list[Command]:
        """Ask nodes to delete the directories of removed volumes, and delete the records of those done."""
        commands: list[Command] = []
        pending: dict[str, tuple[str, ...]] = {}
        for volume in (each for each in self._volumes if each.state == "removing"):
            node = self._nodes.get(volume.node)
            if (
                node is None
                or not node.is_known
                or volume.directory in self._tracker.deleted_volumes(node.name)
            ):
                commands.append(ForgetVolume(volume.name, volume.directory))
            else:
                pending[node.name] = (*pending.get(node.name, ()), volume.directory)
        self._tracker.volumes_to_delete = pending
        return commands

    def _check_externals(self) -> list[Command]:
        commands: list[Command] = []
        unused = set(self._monitors)
        for service in self._services:
            head = (service.record.name, self._term, service.record.revision)
            host = host_for_checks(service.record.settings.routes)
            for each in service.externals:
                key = (each.endpoint, each.check, host, each.check_host)
                unused.discard(key)
                if key not in self._monitors:
                    prober = Prober(each.check, each.check_host or host, is_host_fixed=bool(each.check_host))
                    self._monitors[key] = HealthMonitor(
                        each.check, partial(prober, *each.endpoint), self.wake
                    )
                monitor = self._monitors[key]
                if monitor.healthy is not None and each.phase != (
                    "healthy" if monitor.healthy else "unhealthy"
                ):
                    commands.append(MarkExternal(*head, each.endpoint, monitor.healthy, monitor.detail))
        for key in unused:
            self._monitors.pop(key).close()
        return commands

    def alarms(self) -> Iterator[Alarm]:
        """They name no service, because every user can read them."""
        if count := sum(bool(each.suspended) and not each.record.stopped for each in self._services):
            yield Alarm(
                SUSPENDED,
                f"{count} service(s) cannot start instances because their owner may no longer run tasks; "
                "find them with `raftos service ls`, and use `service chown` or `service rm`",
            )
        if down := self._outages.down:
            yield Alarm(
                SERVICE_DOWN,
                f"{len(down)} service(s) have no healthy instance; find them with `raftos service ls`, and "
                "the cause with `raftos service show NAME`",
            )

    def metrics(self) -> Iterator[Metric]:
        labels = ["service_name"]  # Kubernetes service discovery sets the label `service`.
        desired = GaugeMetricFamily("raftos_service_desired_instances", "Instances wanted.", labels=labels)
        healthy = GaugeMetricFamily(
            "raftos_service_healthy_instances", "Instances in discovery.", labels=labels
        )
        launches = CounterMetricFamily("raftos_service_launches", "Instances launched.", labels=labels)
        down = GaugeMetricFamily("raftos_service_down", "1 while it counts for SERVICE_DOWN.", labels=labels)
        for service in self._services:
            record, name = service.record, [service.record.name]
            is_external = record.settings.mode == "external"
            desired.add_metric(name, len(service.externals) if is_external else record.desired)
            healthy.add_metric(name, len(healthy_since(service, self._nodes)))
            launches.add_metric(name, record.launches)
            down.add_metric(name, record.name in self._outages.down)
        volumes = GaugeMetricFamily("raftos_volumes", "Volumes on a node.", labels=["node"])
        for node, count in Counter(each.node for each in self._volumes if each.node).items():
            volumes.add_metric([node], count)
        yield from (desired, healthy, launches, down, volumes)
