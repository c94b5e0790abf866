"""An agent's heartbeats: reports its attempts to the cluster, and receives assignments and lease renewals.

Several heartbeats may be in flight, because one with updates does not wait for the previous one. A response
is ignored once that to a later heartbeat has been applied: what it assigns may have run and ended since.

A regular heartbeat can hang at a frozen member for longer than a lease allows. So once a third of the lease
has passed without a renewal, an urgent heartbeat is sent beside it, which fails over quickly.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Protocol

import msgspec
import structlog

from raftos.agent.address import find_address
from raftos.agent.attempts import GRACE_S, Attempts
from raftos.agent.gpu_sampler import GpuSampler
from raftos.agent.instances import InstanceMonitor
from raftos.agent.output_names import OutputNames
from raftos.agent.ports import PortReservations
from raftos.agent.session.monitor import SessionMonitor
from raftos.agent.settings import Settings
from raftos.agent.supervisor.run import boot_s
from raftos.agent.supervisor_client import SupervisorClient
from raftos.errors import InvalidInput, RaftosError, Unauthorized
from raftos.levels import AGENT_LEVELS_SINCE, GPU_LOAD_SINCE, GROUPS_SINCE, SERVICES_SINCE, TASK_OUTPUT_SINCE
from raftos.rpc import agents
from raftos.rpc.agents import IDLE_SYNC, SYNC, URGENT_SYNC, About, Errand, Load, Sync
from raftos.rpc.base import Given, Verb, Wanted
from raftos.state.domains.tasks.spec import MAX_NAMES

GATHER_S = 0.005
"""How long news waits for more of it."""
BUSY_GATHER_S = 0.1
"""The same while this machine has more to do, so that nobody waits for its next task."""
HOLDING_WAIT_MS = 1_000
"""How long an answer may wait for news while leases depend on it."""
WAIT_SHARE = 1 / 8
"""The same as a share of the lease. A lease is two waits old when its renewal arrives, and tasks get SIGTERM
in its last quarter: that leaves half of it for an election."""
URGENT_SHARE = 1 / 3
URGENT_CHECK_S = 0.25
DEFAULT_LEASE_MS = 4_000
"""Assumed for pacing until the leader has granted a lease."""
RETRY_S = 0.5
REFUSED_S = 2.0
"""How soon a machine that may not take part asks again: each time costs the cluster a command."""
LOST_S = 5.0
REVOKED_S = 10.0
"""Service instances are stopped once the cluster has rejected this agent's token for this long."""
ADDRESS_REFRESH_S = 30.0
ADDRESS_WAIT_S = 0.5
MOST_SYNCS = 4
"""So many may be under way."""
MEMORY_LIMIT = "memory_limit"
"""A label: the `kernel` limits the memory of tasks, or it is `measured` every second."""

_log = structlog.get_logger(__name__)


class Cluster(Protocol):
    """The cluster, as `raftos.client.core.Core` is one. Raises RaftosError."""

    async def ask(self, verb: Verb[Wanted, Given], wanted: Wanted) -> Given: ...


class Heartbeats:
    """Setting `due` sends the next heartbeat early. `stop(run, grace_s)` stops an attempt."""

    def __init__(
        self,
        settings: Settings,
        cluster: Cluster,
        due: asyncio.Event,
        *,
        attempts: Attempts,
        supervisor: SupervisorClient,
        instances: InstanceMonitor,
        sessions: SessionMonitor,
        ports: PortReservations,
        output_names: OutputNames,
        gpus: GpuSampler,
        load: Callable[[], Load],
        stop: Callable[[str, float], None],
    ) -> None:
        self._settings, self._cluster, self._due = settings, cluster, due
        self._attempts, self._supervisor, self._stop = attempts, supervisor, stop
        self._instances, self._sessions, self._ports = instances, sessions, ports
        self._output_names, self._gpus, self._load = output_names, gpus, load
        self.on_errands: Callable[[Sequence[Errand]], None] | None = None
        """Takes requests for a machine that does not listen."""
        self._syncs: set[asyncio.Task[None]] = set()
        self._reporting: asyncio.Task[None] | None = None
        """The sync under way that has ends or starts: what happens meanwhile goes with the next one."""
        self._sent = self._taken = 0
        """Numbers of syncs: the last one sent, and the last one whose answer counted."""
        self._last_regular = 0
        self._lease_ms = DEFAULT_LEASE_MS
        self._renewed_s = boot_s()
        """When the sync was sent that brought the latest lease."""
        self._cluster_level = 0
        """The cluster's enabled feature level; 0 until an answer states it."""
        self._introduce = True
        self._told_about = settings.about
        self._memory_limit: dict[str, str] = {}
        self._heard_s = boot_s()
        """When the cluster answered last."""
        self._is_lost = False
        self.endpoints = settings.access.endpoints if settings.access else ()
        self.address = ""
        self._looked_up = asyncio.Event()
        self._rejected_s: float | None = None

    @property
    def in_flight(self) -> Collection[asyncio.Task[None]]:
        return self._syncs

    async def run(self, supervisor: asyncio.Task[None]) -> None:
        """Send heartbeats until cancelled, or until the supervisor's task fails."""
        with suppress(TimeoutError):  # A slow resolver must not delay lease renewals.
            await asyncio.wait_for(self._looked_up.wait(), ADDRESS_WAIT_S)
        while True:
            self._due.clear()
            spawn(self._sync(), self._syncs)
            await first_of(supervisor, self._due.wait())
            await asyncio.sleep(BUSY_GATHER_S if self._attempts.has_more else GATHER_S)
            if self._reporting is not None:
                await asyncio.wait([self._reporting])
            while len(self._syncs) >= MOST_SYNCS:
                await asyncio.wait(self._syncs, return_when=asyncio.FIRST_COMPLETED)

    async def follow_address(self) -> None:
        while True:
            found = await asyncio.to_thread(find_address, self._settings.advertised, self.endpoints)
            self.address = found or self.address
            self._looked_up.set()
            await asyncio.sleep(ADDRESS_REFRESH_S if found else REFUSED_S)

    async def renew_overdue_leases(self) -> None:
        while True:
            left_s = self._renewed_s + URGENT_SHARE * self._lease_ms / 1000 - boot_s()
            if left_s <= 0 and self._attempts.running:
                await self._sync(urgent=True)
            await asyncio.sleep(left_s if left_s > 0 else URGENT_CHECK_S)

    async def _sync(self, *, urgent: bool = False) -> None:
        """Say what there is to say, and do what the answer says. The last regular one sees to the next."""
        self._sent += 1
        number, sent_s = self._sent, boot_s()
        held, starts, ends = self._news()
        self._ports.retain(self._attempts.ports)
        if urgent:
            verb, wait_ms = URGENT_SYNC, 0
        else:
            self._last_regular = number
            holding_ms = min(HOLDING_WAIT_MS, int(WAIT_SHARE * self._lease_ms))
            verb, wait_ms = (SYNC, holding_ms) if held else (IDLE_SYNC, agents.MAX_WAIT_MS)
        reporting = asyncio.current_task() if (starts or ends) and not urgent else None
        self._reporting = reporting or self._reporting
        about = self._about()
        sync = Sync(
            agent=self._settings.id, about=about if self._introduce or about != self._told_about else None,
            load=self._current_load(), held=held, starts=starts, ends=ends,
            wait_ms=wait_ms if self._cluster_level else 0,
            instances=self._instances.reports() if self._cluster_level >= SERVICES_SINCE else (),
        )  # fmt: skip
        rest_s = RETRY_S
        try:
            told = await self._cluster.ask(verb, sync)
            if number > self._taken and self._output_names.switch_to(told.cluster_id):
                await asyncio.to_thread(self._output_names.save)
            self._rejected_s = None
            self._note_trouble(told.refused or None)
            if told.errands and self.on_errands is not None:
                self.on_errands(told.errands)
            if number > self._taken:
                self._taken, self._told_about = number, about
                self._introduce, self._cluster_level = told.introduce, told.level
                self._attempts.told(sync, sent_s, told, boot_s())
                if told.lease_ms:
                    self._lease_ms, self._renewed_s = told.lease_ms, sent_s
            rest_s = 0.0 if told.introduce or self._has_more_than(sync) else told.next_ms / 1000
            if told.refused:
                rest_s = REFUSED_S
        except RaftosError as error:
            self._on_error(error)
        except Exception:  # noqa: BLE001 - a bug in one answer must not end the talk with the cluster
            _log.exception("a sync with the cluster ended in a bug")
        finally:
            if self._reporting is reporting:
                self._reporting = None
        if number == self._last_regular:
            self._sync_after(rest_s)

    def _on_error(self, error: RaftosError) -> None:
        if isinstance(error, InvalidInput):  # The cluster may have been restored on an older version.
            self._cluster_level = 0
        elif isinstance(error, Unauthorized):
            self._rejected_s = self._rejected_s or boot_s()
            if boot_s() - self._rejected_s >= REVOKED_S:  # Their leases would never end.
                for run in (*self._instances.monitors, *self._sessions.running):
                    self._stop(run, GRACE_S)
        self._note_trouble(error.message)

    def _sync_after(self, rest_s: float) -> None:
        if rest_s:
            asyncio.get_running_loop().call_later(rest_s, self._due.set)
        else:
            self._due.set()

    def _news(self) -> tuple[tuple[agents.Attempt, ...], tuple[agents.Wanted, ...], tuple[agents.Ended, ...]]:
        """`Attempts.news`, without the fields that the cluster does not accept yet."""
        held, starts, ends = self._attempts.news()
        if self._cluster_level < TASK_OUTPUT_SINCE:
            replace = msgspec.structs.replace
            ends = tuple(replace(end, usage=replace(end.usage, output_bytes=0)) for end in ends)
        return held, starts, ends

    def _current_load(self) -> Load:
        gpus = self._gpus.latest if self._cluster_level >= GPU_LOAD_SINCE else ()
        return msgspec.structs.replace(self._load(), gpus=gpus)

    def _about(self) -> About:
        """This machine; how it limits memory is known once a keeper runs."""
        if (here := self._supervisor.here) is not None:
            self._memory_limit = {MEMORY_LIMIT: "kernel" if here.limits_memory else "measured"}
        about = self._settings.about
        level = self._supervisor.level if self._cluster_level >= AGENT_LEVELS_SINCE else msgspec.UNSET
        address = self.address if self.address and self._cluster_level >= GROUPS_SINCE else msgspec.UNSET
        labels = {**self._memory_limit, **about.labels}
        job_labels = self._settings.jobs.labels() if self._settings.jobs else {}
        for name, value in (job_labels | self._settings.capabilities).items():
            if len(labels) < MAX_NAMES:
                labels.setdefault(name, value)
        return msgspec.structs.replace(about, labels=labels, level=level, address=address)

    def _has_more_than(self, sync: Sync) -> bool:
        """Whether there is something the cluster was not told with this sync."""
        _, starts, ends = self._news()
        return any(each not in sync.starts for each in starts) or any(each not in sync.ends for each in ends)

    def _note_trouble(self, reason: str | None) -> None:
        """Log that the cluster is lost once it has been for a while, and its return."""
        now_s = boot_s()
        if reason is None:
            if self._is_lost:
                _log.info("this machine's tasks are in touch with the cluster again")
            self._heard_s, self._is_lost = now_s, False
        elif not self._is_lost and now_s >= self._heard_s + LOST_S:
            self._is_lost = True
            _log.warning("this machine's tasks are out of touch with the cluster", reason=reason)


def spawn(work: Coroutine[Any, Any, None], tasks: set[asyncio.Task[None]]) -> None:
    """Start a task, which stays in `tasks` until it ends."""
    task = asyncio.create_task(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)


async def first_of(helper: asyncio.Task[None], awaited: Coroutine[Any, Any, Any]) -> None:
    """Wait for something, and raise what ended the helper without which it may never come."""
    waiting = asyncio.create_task(awaited)
    try:
        await asyncio.wait({helper, waiting}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        waiting.cancel()
    if helper.done():
        helper.result()
