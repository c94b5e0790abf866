"""The agent: runs on this machine what the cluster gives it, and says what became of it.

    cluster <-- sync, regularly and with news --> agent <-- orders, events --> keeper --> commands

It talks to the cluster like any client. `attempts.py` decides, `supervisor_client.py` has the commands run,
this file waits: for answers, for events, for the next second. Whatever stops it stops no command before its
lease ends.

Several syncs may be under way, as one with news does not wait for the one before. An answer counts only if
none to a later sync was taken before: what it assigns may have run and ended since.

A regular sync can be stuck at a frozen member for longer than a lease can spare. So once a third of the lease
has passed without a renewal, an urgent sync goes out beside it, which fails over quickly.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import shutil
import socket
import sys
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

import msgspec
import structlog

from raftos.agent import lease_renewer
from raftos.agent.accounts import Accounts
from raftos.agent.address import find_address
from raftos.agent.attempts import GRACE_S, Allocation, Attempts, attempt_of
from raftos.agent.certificates import TLS_SUFFIX, InstanceCertificates
from raftos.agent.containers import ContainerEngine
from raftos.agent.environment import environment
from raftos.agent.exec import SESSION
from raftos.agent.gpu_sampler import GpuSampler
from raftos.agent.instances import InstanceMonitor
from raftos.agent.job_runtime import JobRuntime
from raftos.agent.output_names import OutputNames, run_in
from raftos.agent.output_store import OutputStore
from raftos.agent.ports import PortReservations
from raftos.agent.session import tmux
from raftos.agent.session.monitor import SessionMonitor
from raftos.agent.supervisor.commands import is_own_folder
from raftos.agent.supervisor.run import Order, boot_s
from raftos.agent.supervisor_client import End, Ended, Running, SupervisorClient
from raftos.client.contexts import Target
from raftos.client.service.identity import DIRECTORY_VARIABLE
from raftos.errors import InvalidInput, RaftosError, Unauthorized
from raftos.levels import AGENT_LEVELS_SINCE, GPU_LOAD_SINCE, GROUPS_SINCE, SERVICES_SINCE, TASK_OUTPUT_SINCE
from raftos.rpc import agents
from raftos.rpc.agents import IDLE_SYNC, SYNC, URGENT_SYNC, About, Assigned, Errand, Load, Sync
from raftos.rpc.base import Given, Verb, Wanted
from raftos.rpc.services import SIGN_INSTANCE
from raftos.state.domains.tasks import CORE, LARGE_OUTPUT_BYTES, MAX_REASON_BYTES, RESULT_DROPPED, Usage
from raftos.state.domains.tasks.spec import MAX_NAMES

GATHER_S = 0.005
"""How long news waits for more of it."""
BUSY_GATHER_S = 0.1
"""The same while this machine has more to do, so that nobody waits for its next task."""
CLEAN_UP_S = 0.25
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
SERVICE_OPEN_FILES = 65_536
ADDRESS_REFRESH_S = 30.0
ADDRESS_WAIT_S = 0.5
MOST_SYNCS = 4
"""So many may be under way."""
TIME_LIMIT_CODE = 124
KILLED_CODE = 137
MEMORY_LIMIT = "memory_limit"
"""A label: the `kernel` limits the memory of tasks, or it is `measured` every second."""
PORTS = range(10_000, 20_000)
"""Below those that systems take for outgoing connections, and apart from those of local clusters."""

_log = structlog.get_logger(__name__)


class Cluster(Protocol):
    """The cluster, as `raftos.client.core.Core` is one. Raises RaftosError."""

    async def ask(self, verb: Verb[Wanted, Given], wanted: Wanted) -> Given: ...


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The identity of an agent, and how it runs commands."""

    id: str
    about: About
    gpus: tuple[int, ...] = ()
    user: str | None = None
    """Commands run as this user of the system; None: as the daemon's own."""
    work: Path
    """The folder in which each command finds one of its own; `user` has to be able to enter it."""
    access: Target | None = None
    """The way to the cluster for whoever renews leases while this daemon is away; None: nobody does."""
    accounts: Accounts = Accounts()
    task_env: dict[str, str] = {}
    jobs: JobRuntime | None = None
    containers: ContainerEngine | None = None
    capabilities: dict[str, str] = {}
    """Detected labels, which are added where the configured ones leave room."""
    memory_bytes: int | None = None
    """The limit of tasks that reserve no memory."""
    max_processes: int | None = None
    advertised: str = ""
    """The host at which other nodes reach its tasks; empty to detect the address."""


class Agent:
    """`load` says how busy the machine is."""

    def __init__(
        self,
        settings: Settings,
        cluster: Cluster,
        folder: Path,
        load: Callable[[], Load],
        *,
        kind: str = "cgroup",
    ) -> None:
        self._settings = settings
        self._cluster = cluster
        self._load = load
        self._gpus = GpuSampler()
        self.supervisor = SupervisorClient(folder, self._heard, kind=kind, stand_in=_stand_in(settings))
        self.sessions = SessionMonitor(self.supervisor, self._gpus)
        self.output_store = OutputStore(folder / "output")
        self.output_names = OutputNames(folder / "output-clusters.json")
        self.on_errands: Callable[[Sequence[Errand]], None] | None = None
        """Takes requests for a machine that does not listen."""
        self._ports = PortReservations(pick_ports)
        self._attempts = Attempts(self, settings.about.capacity, settings.gpus, self._ports.reserve)
        self._due = asyncio.Event()
        """Set when the next sync is due: after a while, or because there is news."""
        self._syncs: set[asyncio.Task[None]] = set()
        self._reporting: asyncio.Task[None] | None = None
        """The sync under way that has ends or starts: what happens meanwhile goes with the next one."""
        self._chores: set[asyncio.Task[None]] = set()
        """Background work that ends with the agent."""
        self._to_clean: list[Ended] = []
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
        self._endpoints = settings.access.endpoints if settings.access else ()
        self._address = ""
        self._address_looked_up = asyncio.Event()
        self._certificates = InstanceCertificates(
            settings.work, self.supervisor, lambda request: cluster.ask(SIGN_INSTANCE, request), self._heard
        )
        self._instances = InstanceMonitor(
            self.supervisor, lambda: self._address, self._due.set, self._certificates
        )
        self._rejected_s: float | None = None

    @property
    def user(self) -> str | None:
        """The user of the system that commands run as; None: the daemon's own."""
        return self._settings.user

    @property
    def running(self) -> int:
        """The number of tasks that run here."""
        return self._attempts.running

    def holds(self, run: str) -> bool:
        """Whether this attempt was given to this machine, and has not ended."""
        return self._attempts.holds(run)

    async def run(self) -> None:
        """Serve the cluster, until cancelled. Commands go on without it until their leases end."""
        while True:
            try:
                await self._serve()
            except Exception:  # noqa: BLE001 - the machine would run no tasks any more, and nobody would know why
                _log.exception("the agent ended in a bug, and begins anew")
                await asyncio.sleep(RETRY_S)

    async def _serve(self) -> None:
        supervisor = asyncio.create_task(self.supervisor.run(), name="keeping")
        try:
            # Everything an earlier daemon left is found or ended before the cluster hears of this one.
            await first_of(supervisor, self.supervisor.caught_up.wait())
            await asyncio.to_thread(self._clear_work)
            await asyncio.to_thread(
                self.output_store.find, lambda name: self._attempts.is_running(run_in(name))
            )
            self._spawn(self._renew_overdue_leases(), self._chores)
            self._spawn(self._gpus.run(), self._chores)
            self._spawn(self.sessions.run(), self._chores)
            if self._settings.containers:
                self._spawn(self._settings.containers.sweep(self._attempts.is_running), self._chores)
            self._spawn(self._instances.sample_cpu(), self._chores)
            self._spawn(self._certificates.keep_renewing(), self._chores)
            self._spawn(self._follow_address(), self._chores)
            with suppress(TimeoutError):  # A slow resolver must not delay lease renewals.
                await asyncio.wait_for(self._address_looked_up.wait(), ADDRESS_WAIT_S)
            while True:
                self._due.clear()
                self._spawn(self._sync(), self._syncs)
                await first_of(supervisor, self._due.wait())
                await asyncio.sleep(BUSY_GATHER_S if self._attempts.has_more else GATHER_S)
                if self._reporting is not None:
                    await asyncio.wait([self._reporting])
                while len(self._syncs) >= MOST_SYNCS:
                    await asyncio.wait(self._syncs, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._instances.close()
            self._to_clean.clear()  # The next start finds what they left.
            self._ports.retain(())
            tasks = (supervisor, *self._syncs, *self._chores)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            with suppress(OSError):  # Something may run there still.
                self._settings.work.rmdir()

    def _spawn(self, work: Coroutine[Any, Any, None], among: set[asyncio.Task[None]]) -> None:
        task = asyncio.create_task(work)
        among.add(task)
        task.add_done_callback(among.discard)

    # Talking to the cluster.

    async def _follow_address(self) -> None:
        while True:
            found = await asyncio.to_thread(find_address, self._settings.advertised, self._endpoints)
            self._address = found or self._address
            self._address_looked_up.set()
            await asyncio.sleep(ADDRESS_REFRESH_S if found else REFUSED_S)

    async def _renew_overdue_leases(self) -> None:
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
            if number > self._taken and self.output_names.switch_to(told.cluster_id):
                await asyncio.to_thread(self.output_names.save)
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
                for run in (*self._instances.monitors, *self.sessions.running):
                    self.stop(run, GRACE_S)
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
        if (here := self.supervisor.here) is not None:
            self._memory_limit = {MEMORY_LIMIT: "kernel" if here.limits_memory else "measured"}
        about = self._settings.about
        level = self.supervisor.level if self._cluster_level >= AGENT_LEVELS_SINCE else msgspec.UNSET
        address = self._address if self._address and self._cluster_level >= GROUPS_SINCE else msgspec.UNSET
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

    # What `Attempts` has done.

    def start(self, run: str, assigned: Assigned, taken: Allocation, until_s: float) -> None:
        spec, needs = assigned.spec, taken.needs
        account = self._settings.accounts.choose(assigned.origin, self._settings.user)
        taken = msgspec.structs.replace(
            taken,
            account=account,
            folder="/" if spec.image else spec.cwd or f"{self._settings.work}/{run}",
            password=secrets.token_urlsafe(24) if taken.session else "",
        )
        variables = environment(
            assigned,
            taken,
            has_gpus=bool(self._settings.gpus),
            node=self._settings.about.name,
            address=self._address,
            endpoints=self._endpoints,
        )
        launch, mounts = self.supervisor.start, []
        if assigned.service and assigned.service.tls:
            variables[DIRECTORY_VARIABLE] = str(self._certificates.folder(run))
            launch, mounts = self._certificates.start, [variables[DIRECTORY_VARIABLE]]
        argv = [word if assigned.item is None else word.replace("{}", assigned.item) for word in spec.argv]
        argv, defaults = (
            self._settings.jobs.prepare(argv) if self._settings.jobs and not spec.image else (argv, {})
        )
        order = Order(
            run=run,
            argv=argv,
            environment={**defaults, **self._settings.task_env, **variables, **spec.env},
            user=account.user, uid=account.uid, home=account.home,
            folder=spec.cwd,
            scratch=f"{self._settings.work}/{run}",
            output=f"{self.supervisor.folder}/output/{self.output_names.of(run)}",
            until_s=until_s,
            time_limit_s=None if spec.time_limit_ms is None else spec.time_limit_ms / 1000,
            memory_bytes=needs.get("memory") or self._settings.memory_bytes,
            max_processes=self._settings.max_processes,
            cpu_weight=max(1, min(10_000, needs["cpu"] * 100 // CORE)),
            open_files=SERVICE_OPEN_FILES if assigned.service else None,
            note=msgspec.to_builtins(taken),
            output_limit_bytes=spec.output_limit_bytes or (LARGE_OUTPUT_BYTES if spec.large_output else None),
        )  # fmt: skip
        if spec.image is None:
            launch(tmux.server_order(order, taken) if taken.session else order)
        elif self._settings.containers:
            launch(self._settings.containers.wrap(order, spec.image, mounts))
        else:
            refusal = Ended(run, End("not_started", None, "the node's setting `containers` is off"))
            asyncio.get_running_loop().call_soon(self._heard, refusal)

    def cover(self, leases: dict[str, float]) -> None:
        self._certificates.cover(leases)
        self.supervisor.cover(leases)

    def stop(self, run: str, grace_s: float) -> None:
        self._certificates.abandon(run, "cancelled before it started")
        self.supervisor.stop(run, grace_s)

    def forget(self, run: str) -> None:
        self.supervisor.forget(run)

    # What the keeper says.

    def _heard(self, event: Running | Ended) -> None:
        if event.run.startswith(SESSION):  # An `exec` that an earlier keeper left on record is not a task.
            self.supervisor.forget(event.run)
            return
        if isinstance(event, Running):
            taken = msgspec.convert(event.note, Allocation)
            self._attempts.found(event.run, taken)
            self._instances.watch(event.run, taken)
            self.sessions.watch(event.run, taken)
            if taken.service and taken.service.tls:
                self._certificates.watch(event, taken.service.tls)
            return
        self._instances.forget(event.run)
        self._certificates.forget(event.run)
        self._attempts.ended(event.run, ended_of(event, self.sessions.forget(event.run)))
        if self._settings.containers and event.note and msgspec.convert(event.note, Allocation).is_container:
            self._settings.containers.sweep_due.set()
        self._attempts.begin(boot_s())
        self._due.set()
        if not self._to_clean:
            self._spawn(self._clean_up_soon(), self._chores)
        self._to_clean.append(event)

    async def _clean_up_soon(self) -> None:
        """Count the output of ended tasks and remove their files, in one handoff for many."""

        def clean_up(events: Sequence[Ended]) -> None:
            for event in events:
                if os.access(left := f"{self._settings.work}/{event.run}", os.F_OK):
                    _remove_tree(left)
            for event in events:
                if event.end.output_bytes:
                    self.output_store.ended(self.output_names.of(event.run))

        await asyncio.sleep(CLEAN_UP_S if self._attempts.has_more else 0)
        events, self._to_clean = self._to_clean, []
        await asyncio.to_thread(clean_up, events)

    def _clear_work(self) -> None:
        """Remove what commands left in their folders that do not run any more.

        Around these may be a folder where everybody writes: a link there could lead to anything.
        """
        work = self._settings.work
        with suppress(FileNotFoundError):
            if not is_own_folder(str(work)):
                _log.error("no task can run here, as its folder belongs to somebody else", folder=str(work))
                return
            for folder in work.iterdir():
                if not self._attempts.is_running(folder.name.removesuffix(TLS_SUFFIX)):
                    _remove_tree(str(folder))


def _remove_tree(folder: str) -> None:
    try:
        shutil.rmtree(folder, ignore_errors=True)
    except RecursionError:
        _log.warning("a task's directory is nested too deeply; remove it with `rm -r`", folder=folder)


def _stand_in(settings: Settings) -> tuple[Sequence[str], str] | None:
    """How the keeper starts a stand-in for this daemon."""
    if settings.access is None:
        return None
    command = (sys.executable, "-P", "-m", lease_renewer.__name__)
    return command, msgspec.json.encode(lease_renewer.Part(settings.id, settings.access)).decode()


async def first_of(helper: asyncio.Task[None], awaited: Coroutine[Any, Any, Any]) -> None:
    """Wait for something, and raise what ended the helper without which it may never come."""
    waiting = asyncio.create_task(awaited)
    try:
        await asyncio.wait({helper, waiting}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        waiting.cancel()
    if helper.done():
        helper.result()


def ended_of(event: Ended, own_reason: str = "") -> agents.Ended:
    """The end of a command, as the cluster is told it."""
    end, attempt = event.end, attempt_of(event.run)
    code, reason = _outcome(end)
    return agents.Ended(
        attempt.task,
        attempt.attempt,
        exit_code=code,
        reason=(own_reason or reason).encode()[:MAX_REASON_BYTES].decode(errors="ignore"),
        started=not end.is_broken,
        result="" if end.result is None else msgspec.json.encode(end.result).decode(),
        usage=Usage(
            wall_ms=round(end.ran_s * 1000),
            cpu_ms=round(end.cpu_s * 1000),
            memory_mib_s=end.byte_seconds >> 20,
            peak_memory=end.peak_bytes,
            output_bytes=end.output_bytes,
        ),
    )


def _outcome(end: End) -> tuple[int | None, str]:
    match end.reason:
        case "lease":
            return None, "the node lost contact with the cluster"
        case "unenforced":
            return None, "its node could not enforce its limits"
        case "time_limit":
            return TIME_LIMIT_CODE, "it reached its time limit"
        case _ if end.exit_code == 0 and end.result_error:
            return 0, f"{RESULT_DROPPED}: {end.result_error}"
        case "memory_limit":
            return end.exit_code or KILLED_CODE, "it used more memory than it requested"
        case "exited" if end.exit_code == 0:
            return 0, ""
        case _:
            return end.exit_code, end.message


def pick_ports(names: Iterable[str]) -> dict[str, int]:
    """A port for each name that is free now, on all addresses of this machine."""
    picked: dict[str, int] = {}
    for name in names:
        while (port := secrets.choice(PORTS)) in picked.values() or not _is_free(port):
            pass
        picked[name] = port
    return picked


def _is_free(port: int) -> bool:
    with socket.socket() as attempt, suppress(OSError):
        attempt.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        attempt.bind(("", port))
        return True
    return False
