"""A member's background jobs, each at its own interval.

    register      register this member's name, address and feature level, until that succeeds
    sample        sample the host's load
    checkpoint    checkpoint SQLite's write-ahead log (`checkpoints.py`)
    beat          send peers the beacons that they are missing, and expire old ones
    history       record the load of every node, for the dashboard
    hear          on the leader: poll every member for liveness, and compare state hashes
    verdict       retry writing the verdict on this member's state, if the disk rejected it
    audit         record operators' actions, and once a minute the number of rejected clients
    renew         renew the TLS certificate once a day, and after the clock was set
    wrap          while there are two cluster secrets: wrap the secret store's key under both
    scan          check the state for damage (`scan.py`)
    repair        request the repair of damage, and remove a replaced voter (`repair/watcher.py`)
    address       follow the host's address, and check the peers' endpoints (`addresses.py`)
    space         measure the disk, and notify the peers when only its reserve is left
    admission     measure the event loop's lag, and adapt the limit on writes in flight
    jobs          on the leader: delete the expired files of jobs
    control       on the leader: the planners (raftos/control)
    scheduler     on the leader: tasks and agents (`scheduler/loop.py`)

Liveness counts responses, not connections, because a hung member can keep its connection open. A job that
fails is logged and retried; no job may crash the member.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

import msgspec
import structlog

from raftos.agent.load_sampler import SAMPLE_INTERVAL_S, LoadSampler
from raftos.common.timers import coalesced
from raftos.consensus.base import Role
from raftos.control import job_expiry, lifecycle, upgrade
from raftos.control.loop import ControlLoop
from raftos.control.view import LastHeard, PlacementGroupCache, View, gather
from raftos.errors import Conflict, Expired, RaftosError, Unavailable
from raftos.levels import PRINCIPALS_SINCE
from raftos.member.auth.audit import Audit
from raftos.member.handlers import beacons
from raftos.member.handlers.secrets import SecretService
from raftos.member.member import Member
from raftos.node.checkpoints import checkpoint
from raftos.node.scan import Scanner
from raftos.rpc.base import MEMBER
from raftos.rpc.history import STEP_MS
from raftos.scheduler.loop import Scheduler
from raftos.state.command import Command, Query
from raftos.state.machine import CannotApply

CHECKPOINT_INTERVAL_S = 2.0
WAL_CHECK_S = 0.25
"""On a nearly full disk, an oversized write-ahead log gets a checkpoint this often."""
REGISTER_RETRY_S = 0.25
REFUSED_RETRY_S = 10.0
"""The retry interval after a rejected registration, whose cause is rarely transient. Each is logged."""
VERDICT_RETRY_S = 1.0
REPAIR_S = 0.5
ADDRESS_S = 10.0
WRAP_S = 0.25
AUDIT_SUMMARY_S = 60.0
RENEW_S = 5.0
REPORTS_PER_LEASE = 5
"""How many liveness polls the leader sends each member within the failure timeout, `down_after_ms`."""

_log = structlog.get_logger(__name__)


class Background:
    """Runs the background jobs. Create it before consensus starts, so that it misses no role change."""

    def __init__(
        self,
        member: Member,
        probe: LoadSampler,
        renew: Callable[[], None] | None = None,
        audit: Audit | None = None,
        scanner: Scanner | None = None,
    ) -> None:
        self._scanner = scanner or Scanner(member)
        self._audit = audit or Audit(member, {})
        self._member = member
        self._renew = renew
        self._probe = probe
        self._heard = LastHeard()
        self._places = PlacementGroupCache()
        self._scans: dict[type, tuple[int, Query, Any]] = {}
        self._control = ControlLoop(view=self._view, submit=self._submit)
        self._scheduler = Scheduler(member, self._control.wake)
        self._checkpointed_index = member.machine.applied_index
        self._checkpoint_due_s = time.monotonic() + CHECKPOINT_INTERVAL_S
        self._tasks: list[asyncio.Task[None]] = []
        member.consensus.on_role(self._follow_role)

    def start(
        self,
        repair: Callable[[], Awaitable[None]] | None = None,
        addresses: Sequence[Callable[[], Awaitable[None]]] = (),
    ) -> None:
        hear_interval_s = self._member.config.down_after_ms / 1000 / REPORTS_PER_LEASE
        self._control.start()
        self._scheduler.start()
        self._tasks = [
            asyncio.create_task(self._register(), name="register"),
            asyncio.create_task(_every(SAMPLE_INTERVAL_S, self._sample), name="sample"),
            asyncio.create_task(_every(WAL_CHECK_S, self._checkpoint), name="checkpoint"),
            asyncio.create_task(self._member.disk_guard.run(), name="space"),
            asyncio.create_task(self._member.admission.run(), name="admission"),
            asyncio.create_task(_every(beacons.BEAT_S, self._member.beacons.beat), name="beat"),
            asyncio.create_task(_every(hear_interval_s, self._hear), name="hear"),
            asyncio.create_task(_every(STEP_MS / 1000, self._member.load_history.note), name="history"),
            asyncio.create_task(_every(VERDICT_RETRY_S, self._keep_verdict), name="verdict"),
            asyncio.create_task(_every(job_expiry.INTERVAL_S, self.expire_job_files), name="jobs"),
            asyncio.create_task(_every(lifecycle.INTERVAL_S, self.expire_objects), name="lifecycle"),
        ]
        self._tasks += [asyncio.create_task(_every(ADDRESS_S, each), name="address") for each in addresses]
        if repair is not None:
            self._tasks.append(asyncio.create_task(_every(REPAIR_S, repair), name="repair"))
        self._tasks.append(asyncio.create_task(self._audit.run(), name="audit"))
        self._tasks.append(
            asyncio.create_task(_every(AUDIT_SUMMARY_S, self._audit.record_rejections), name="refusals")
        )
        if self._renew is not None:
            self._tasks.append(asyncio.create_task(_every(RENEW_S, self._renew_certificate), name="renew"))
        if len(self._member.credentials.secrets) > 1:
            self._tasks.append(asyncio.create_task(_every(WRAP_S, self._wrap_store_keys), name="wrap"))
        if self._member.config.scan_interval_ms:
            self._tasks.append(asyncio.create_task(self._scanner.run(), name="scan"))

    async def stop(self) -> None:
        await self._scheduler.stop()
        await self._control.stop()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _follow_role(self, role: Role, _term: int) -> None:
        self._heard.forget()
        self._scans.clear()
        self._member.monitor.lag_tracker.forget()
        self._control.on_role(leading=role == Role.LEADER)

    async def _register(self) -> None:
        while True:
            try:
                await self._member.register()
            except (Unavailable, Expired):
                delay_s = REGISTER_RETRY_S
            except RaftosError as error:
                _log.error("this member could not register itself; retrying", reason=error.message)
                delay_s = REFUSED_RETRY_S
            # Keep retrying: cluster upgrades wait until this member registers its feature level
            except Exception:  # noqa: BLE001
                _log.exception("background work failed", job="register")
                delay_s = REFUSED_RETRY_S
            else:
                return
            await asyncio.sleep(delay_s)

    async def _sample(self) -> None:
        self._probe.sample()

    async def _checkpoint(self) -> None:
        machine = self._member.machine
        index = machine.saved_index
        is_due = index != self._checkpointed_index and time.monotonic() >= self._checkpoint_due_s
        if not is_due and not (machine.space.should_reclaim and machine.is_wal_oversized):
            return
        try:
            await checkpoint(machine)
        except (CannotApply, sqlite3.Error) as error:
            _log.warning("cannot checkpoint the state; retrying later", reason=str(error))
        else:
            self._checkpointed_index = index
        self._checkpoint_due_s = time.monotonic() + CHECKPOINT_INTERVAL_S

    async def _renew_certificate(self) -> None:
        assert self._renew is not None
        self._renew()

    async def _wrap_store_keys(self) -> None:
        # On failure, an alarm stays raised until a later run of this job succeeds.
        with suppress(Unavailable, Conflict):
            await SecretService(self._member).wrap_for_both_secrets(self._deadline())

    async def _keep_verdict(self) -> None:
        self._member.trust.persist()

    async def expire_job_files(self) -> None:
        consensus, machine = self._member.consensus, self._member.machine
        if consensus.status().role == Role.LEADER and machine.level >= PRINCIPALS_SINCE:
            with suppress(Unavailable):  # If the cluster is unavailable, the next run of this job retries.
                await consensus.read_barrier(time.monotonic() + self._member.config.request_timeout_ms / 1000)
                _, in_use = await self._member.read_at_once(job_expiry.pinned_in_use)
                async for batch in job_expiry.plan(
                    self._query, consensus.cluster_time_ms() + machine.ahead_ms, in_use
                ):
                    await self._submit(batch)

    async def expire_objects(self) -> None:
        consensus, machine = self._member.consensus, self._member.machine
        if consensus.status().role == Role.LEADER:
            with suppress(Unavailable):  # If the cluster is unavailable, the next run of this job retries.
                now_ms = consensus.cluster_time_ms()
                async for batch in lifecycle.plan(self._member.read_at_once, now_ms, machine.ahead_ms):
                    if batch:
                        await self._submit(batch)

    async def _hear(self) -> None:
        if self._member.consensus.status().role == Role.LEADER:
            self._heard.note(await self._member.monitor.receive(), time.monotonic())

    # Callbacks of the leader's control loop: reading the cluster's state, and submitting commands.

    async def _view(self, leading_ms: int) -> View:
        now_s = time.monotonic()
        view = await gather(
            self._cached_query,
            self._member.reads.due,
            lambda member_id: self._heard.ms_ago(member_id, now_s),
            now_ms=self._member.consensus.cluster_time_ms(),
            leading_ms=leading_ms,
            down_after_ms=self._member.config.down_after_ms,
            removed=self._member.consensus.status().removed,
            configuration=self._member.monitor.member_ids(),
            places=self._places,
            reports=self._member.monitor.stores(self._member.report_store()),
        )
        is_held = bool(upgrade.plan(view)) and await self._member.upgrades.is_held()
        return msgspec.structs.replace(view, is_level_held=is_held)

    async def _cached_query(self, query: Query) -> Any:
        """Reuse the result of a scan until the next entry is applied. It must not depend on the time."""
        index = self._member.machine.applied_index
        cached = self._scans.get(type(query))
        if query.point or cached is None or cached[:2] != (index, query):
            cached = self._scans[type(query)] = index, query, await self._query(query)
        return cached[2]

    async def _query(self, query: Query) -> Any:
        [result] = await self._member.query(MEMBER, [query], "stale", self._deadline())
        if isinstance(result, RaftosError):
            raise result
        return result

    async def _submit(self, commands: Sequence[Command]) -> None:
        writes = [(None, command) for command in commands]
        for outcome in await self._member.submit(MEMBER, writes, self._deadline()):
            if isinstance(outcome, Unavailable):
                raise outcome

    def _deadline(self) -> float:
        return time.monotonic() + self._member.config.request_timeout_ms / 1000


async def _every(interval_s: float, job: Callable[[], Awaitable[None]]) -> None:
    while True:
        await asyncio.sleep(coalesced(interval_s))
        try:
            await job()
        except Exception:  # noqa: BLE001 - a failed job is logged, and runs again at its next interval
            _log.exception("background work failed", job=getattr(job, "__name__", str(job)))
