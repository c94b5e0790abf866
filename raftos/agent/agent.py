"""The agent: runs the tasks that the cluster assigns to this node, and reports their outcomes.

    cluster <-- heartbeats --> agent <-- orders, events --> supervisor --> commands

The agent connects to the cluster like any client. `attempts.py` makes the decisions, `heartbeats.py` talks to
the cluster, and `supervisor_client.py` to the supervisor. If the agent stops or crashes, commands keep
running until their leases expire.
"""

from __future__ import annotations

import asyncio
import secrets
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
import structlog

from raftos.agent import lease_renewer
from raftos.agent.attempts import Allocation, Attempts
from raftos.agent.caches import CacheCleaner
from raftos.agent.certificates import InstanceCertificates
from raftos.agent.cleanup import remove_finished, remove_leftovers
from raftos.agent.environment import environment
from raftos.agent.exec import EXEC_PREFIX
from raftos.agent.gpu_sampler import GpuSampler
from raftos.agent.heartbeats import Cluster, Heartbeats, first_of
from raftos.agent.instances import InstanceMonitor
from raftos.agent.job_directories import JobDirectories, RootSettings
from raftos.agent.orders import OrderBuilder, can_resume, is_job, with_scratch
from raftos.agent.outcomes import ended_of
from raftos.agent.output import Piece
from raftos.agent.output_names import OutputNames, run_in
from raftos.agent.output_store import OutputStore
from raftos.agent.output_upload import OutputUploader
from raftos.agent.ports import PortReservations, pick_ports
from raftos.agent.preparations import Preparations
from raftos.agent.session import tmux
from raftos.agent.session.monitor import CHECK_S, SessionMonitor
from raftos.agent.settings import Settings
from raftos.agent.supervisor.commands import is_own_folder
from raftos.agent.supervisor.directory_locks import DirectoryLocks
from raftos.agent.supervisor.run import Order, boot_s
from raftos.agent.supervisor_client import Ended, Running, SupervisorClient
from raftos.agent.task_tokens import TaskTokens, tokens_digest
from raftos.agent.volumes import VolumeStore
from raftos.common.background import Jobs
from raftos.launcher.layout import LOGS_MARKER, START_MARKER
from raftos.rpc.agents import Assigned, Load
from raftos.rpc.services import SIGN_INSTANCE

CLEAN_UP_S = 0.25
EVICT_S = 3_600.0
FIRST_EVICT_S = 600.0

_log = structlog.get_logger(__name__)


class Agent:
    """Connects the heartbeats, the attempts and the supervisor. `load` returns the host's current load."""

    def __init__(
        self,
        settings: Settings,
        cluster: Cluster,
        folder: Path,
        load: Callable[[], Load],
        *,
        kind: str = "cgroup",
        rotation_steps: Sequence[Callable[[], Awaitable[None]]] = (),
    ) -> None:
        """Create the agent's parts. `rotation_steps` run when the members' cluster secrets have changed."""
        self._settings = settings
        self._gpus = GpuSampler()
        volumes = settings.volumes or folder / "volumes"
        self.locks = DirectoryLocks([str(settings.work), settings.accounts.homes, str(volumes)])
        self.supervisor = SupervisorClient(
            folder,
            self._on_event,
            kind=kind,
            lease_renewer=_lease_renewer_command(settings),
            protected=self.locks.paths,
        )
        self.sessions = SessionMonitor(self.supervisor, self._gpus)
        self.output_store = OutputStore(folder / "output")
        self.output_names = OutputNames(folder / "output-clusters.json")
        self._ports = PortReservations(pick_ports)
        self._attempts = Attempts(
            self, settings.about.capacity, range(len(settings.gpus)), self._ports.reserve
        )
        self._due = asyncio.Event()
        """Set when the next heartbeat is due, because its interval has passed or there are updates."""
        self._jobs = Jobs()
        """Background asyncio tasks, which are cancelled when the agent stops."""
        self._to_clean: list[Ended] = []
        self._uploader = OutputUploader(cluster, self._read_output, self._jobs, self._release_end)
        self._interruptions: dict[str, str] = {}
        self._certificates = InstanceCertificates(
            settings.work, self.supervisor, lambda request: cluster.ask(SIGN_INSTANCE, request)
        )
        self._tokens = TaskTokens(settings, cluster, [*rotation_steps, self._certificates.renew_all])
        self._volumes = VolumeStore(volumes)
        self._caches = CacheCleaner(settings)
        job_root = settings.job_root or RootSettings(settings.work.parent)
        self._job_directories = JobDirectories(job_root, settings.work, self._attempts.is_running)
        self._orders = OrderBuilder(
            settings,
            self._certificates,
            self._volumes,
            lambda run: f"{folder}/output/{self.output_names.of(run)}",
        )
        self._preparations = Preparations(self.supervisor, self._on_event)
        self._instances = self._instance_monitor()
        self.heartbeats: Heartbeats = Heartbeats(
            settings,
            cluster,
            self._due,
            attempts=self._attempts,
            supervisor=self.supervisor,
            instances=self._instances,
            sessions=self.sessions,
            ports=self._ports,
            output_names=self.output_names,
            volumes=self._volumes,
            gpus=self._gpus,
            load=load,
            stop=self.stop,
            on_secrets=self._tokens.note_secrets,
        )

    def _instance_monitor(self) -> InstanceMonitor:
        return InstanceMonitor(
            self.supervisor,
            address=lambda: self.heartbeats.address,
            on_change=self._due.set,
            certificates=self._certificates,
            preparations=self._preparations,
            is_paused=lambda run: self._attempts.may_be_paused(run, boot_s()),
        )

    @property
    def user(self) -> str | None:
        """The system user that commands run as; None for the daemon's own user."""
        return self._settings.user

    @property
    def running(self) -> int:
        """The number of tasks that run here."""
        return self._attempts.running

    def holds(self, run: str) -> bool:
        """Return whether the attempt is assigned to this node and has not ended."""
        return self._attempts.holds(run)

    @property
    def stop_timeouts(self) -> dict[str, float]:
        """The stop timeout of each running attempt, in seconds."""
        return self._attempts.graces

    def interrupt(self, run: str, reason: str) -> None:
        """Stop an attempt with its stop signal and timeout, for a cause that is not the task's. Idempotent.

        A job stores its checkpoint. The attempt is reported as lost whatever its exit code, so the task is
        queued again. `reason` is logged, and reported if its command has not started yet.
        """
        self._interruptions.setdefault(run, reason)
        self._preparations.abandon(run, reason)
        self.supervisor.stop(run, self._attempts.grace_of(run), "lost")

    def stop_starting(self) -> None:
        """Hand every attempt that has not started back to the cluster, until this agent exits."""
        self._attempts.is_closed = True

    async def run(self) -> None:
        """Run the agent until cancelled. Commands then keep running until their leases expire."""
        supervisor = asyncio.create_task(self.supervisor.run(), name="supervisor")
        try:
            self.locks.acquire()
            # Adopt or end the attempts of the previous daemon before sending the first heartbeat.
            await first_of(supervisor, self.supervisor.caught_up.wait())
            self._jobs.start("task address", self.heartbeats.follow_address)
            self._jobs.start("lease renewal", self.heartbeats.renew_overdue_leases)  # Before any disk access.
            await asyncio.to_thread(
                self.output_store.scan, lambda name: self._attempts.is_running(run_in(name))
            )
            self._jobs.start("output names", self.output_names.keep_saving)
            self._jobs.start("GPU sampling", self._gpus.run)
            self._jobs.every(CHECK_S, "session checks", self.sessions.check)
            self._jobs.start("instance sampling", self._instances.sample_cpu)
            self._jobs.start("instance certificates", self._certificates.keep_renewing)
            self._jobs.start("task tokens", self._tokens.renew, wake=self._tokens.due)
            async with asyncio.TaskGroup() as group:
                group.create_task(self._take_over())
                await self.heartbeats.run(supervisor)
        finally:
            self._instances.close()
            self._preparations.close()
            self._volumes.close()
            self.locks.release()
            # The agent's next start removes the files of the tasks that were not cleaned up.
            self._to_clean.clear()
            self._ports.retain(())
            tasks = (supervisor, *self.heartbeats.in_flight)
            for task in tasks:
                task.cancel()
            await self._jobs.stop()
            self.sessions.close()
            await asyncio.gather(*tasks, return_exceptions=True)
            with suppress(OSError):  # The directory is not empty if a task is still running.
                if self.heartbeats.registered.is_set():
                    self._settings.work.rmdir()
                    self._job_directories.root(self.output_names.cluster_id).rmdir()

    async def _take_over(self) -> None:
        """Clean up once the cluster has admitted this agent: a local copy shares the original's files."""
        await self.heartbeats.registered.wait()
        await asyncio.to_thread(self._recover_directories, is_idle=not self.running)
        self._lock_job_root()
        if self._settings.containers:
            self._jobs.start(
                "container cleanup", partial(self._settings.containers.sweep, self._attempts.is_running)
            )
            self._jobs.every(
                EVICT_S, "image eviction", self._settings.containers.evict_images, first_s=FIRST_EVICT_S
            )
        self._jobs.every(EVICT_S, "cache eviction", self._caches.run, first_s=FIRST_EVICT_S)
        self.heartbeats.accepts_work = True
        self._due.set()

    def _recover_directories(self, *, is_idle: bool) -> None:
        """Adopt the directories of running tasks, and delete those that the previous daemon left."""
        self._job_directories.recover()
        remove_leftovers(self._settings.work, self._attempts.is_running)
        if self._settings.jobs and is_idle:
            self._settings.jobs.remove_archives()
        if self._settings.user:
            self._job_directories.reserve_root(self.output_names.cluster_id)

    def _lock_job_root(self) -> None:
        """Lock the root of the job directories, so that systemd-tmpfiles does not clean it."""
        root = str(self._job_directories.root(self.output_names.cluster_id))
        with suppress(OSError):  # It does not exist.
            if is_own_folder(root) and self.locks.add(root):
                self.supervisor.protect(self.locks.paths)

    # Starting and stopping task attempts: the `Executor` protocol, which `Attempts` calls.

    def start(self, run: str, assigned: Assigned, allocation: Allocation, until_s: float) -> None:
        """Build an attempt's order and send it to the supervisor, after any preparation that it needs."""
        spec = assigned.spec
        scratch = f"{self._settings.work}/{run}"
        allocation = msgspec.structs.replace(
            allocation,
            account=self._settings.accounts.choose(assigned.origin, self._settings.user),
            folder="/" if spec.image else spec.cwd or scratch,
            password=secrets.token_urlsafe(24) if allocation.session else "",
            start_marker=f"{scratch}/{START_MARKER}" if assigned.service and is_job(spec) else "",
            logs_marker=f"{scratch}/{LOGS_MARKER}" if is_job(spec) else "",
            tokens_digest=tokens_digest(assigned.environment),
        )
        self._caches.watch(run, allocation.account)
        self._tokens.watch(run, allocation)
        variables = environment(
            assigned,
            allocation,
            gpus=self._settings.gpus,
            node=self._settings.about.name,
            address=self.heartbeats.address,
            endpoints=self.heartbeats.endpoints,
        )
        order = self._orders.build(run, assigned, allocation, variables, until_s)
        if self._orders.needs_preparation(assigned):
            self._preparations.start(order, partial(self._orders.prepare, assigned))
        elif allocation.session:
            self.supervisor.start(tmux.server_order(order, allocation))
        elif can_resume(assigned) and self.output_names.cluster_id:
            self._preparations.start(order, self._in_job_directory)
        else:
            self.supervisor.start(order)

    async def _in_job_directory(self, order: Order) -> Order:
        """Move an order to the path that all attempts of its job share, if that path can be claimed."""
        directory = await self._job_directories.claim(self.output_names.cluster_id, order.run)
        if directory is None:
            return order
        self._lock_job_root()
        return with_scratch(order, str(directory))

    def extend_leases(self, leases: dict[str, float]) -> None:
        self._preparations.extend_leases(leases)
        self.supervisor.extend_leases(leases)

    def stop(self, run: str, grace_s: float) -> None:
        self._preparations.abandon(run, "cancelled before it started")
        self.supervisor.stop(run, grace_s)

    def forget(self, run: str) -> None:
        """Drop an ended attempt from the supervisor's record."""
        self.supervisor.forget(run)

    # Handling the supervisor's reports that a command has started or ended.

    def _on_event(self, event: Running | Ended) -> None:
        """Start or stop monitoring an attempt when the supervisor reports its start or its end."""
        # The supervisor also reports leftover `raftos exec` commands, which are not tasks.
        if event.run.startswith(EXEC_PREFIX):
            self.supervisor.forget(event.run)
            return
        if isinstance(event, Running) and event.paused_s:
            _log.warning("a paused attempt continues", run=event.run, paused_s=event.paused_s)
            return
        if isinstance(event, Running):
            self.locks.acquire()
            allocation = msgspec.convert(event.note, Allocation)
            self._attempts.on_running(event.run, allocation)
            self._instances.watch(event.run, allocation)
            self.sessions.watch(event.run, allocation)
            self._uploader.watch(event.run, allocation)
            self._tokens.watch(event.run, allocation)
            self._caches.watch(event.run, allocation.account)
            if allocation.service and allocation.service.tls:
                self._certificates.watch(event, allocation.service.tls)
            return
        interruption = self._interruptions.pop(event.run, "")
        if event.end.reason in {"lease", "lost"}:
            _log.warning("an attempt was lost", run=event.run, reason=interruption or ended_of(event).reason)
        self._instances.forget(event.run)
        self._certificates.forget(event.run)
        self._caches.forget(event.run)
        self._tokens.forget(event.run)
        self._attempts.on_ended(event.run, ended_of(event, self.sessions.forget(event.run)))
        allocation = msgspec.convert(event.note, Allocation) if event.note else Allocation({})
        if self._uploader.finish(event.run, allocation, event.end.output_bytes):
            self._attempts.withheld.add(event.run)
        if self._settings.containers and allocation.is_container:
            self._settings.containers.sweep_due.set()
        self._attempts.start_ready(boot_s())
        self._due.set()
        if not self._to_clean:
            self._jobs.start("task cleanup", self._clean_up_soon)
        self._to_clean.append(event)

    def _read_output(self, run: str, after: int, max_bytes: int) -> list[Piece]:
        return self.output_store.page(self.output_names.of(run), after, max_bytes)[0]

    def _release_end(self, run: str) -> None:
        """Let the next heartbeat report an end that was waiting for the upload of its output."""
        if run in self._attempts.withheld:
            self._attempts.withheld.remove(run)
            self._due.set()

    async def _clean_up_soon(self) -> None:
        """Count ended tasks' output towards the disk limit and remove their files, in one thread call."""

        def clean_up(events: Sequence[Ended]) -> None:
            runs = [event.run for event in events]
            self._job_directories.release(runs)
            remove_finished(self._settings.work, runs)
            for event in events:
                if event.end.output_bytes:
                    self.output_store.ended(self.output_names.of(event.run))

        await self.heartbeats.registered.wait()
        await asyncio.sleep(CLEAN_UP_S if self._attempts.has_queued else 0)
        events, self._to_clean = self._to_clean, []
        await asyncio.to_thread(clean_up, events)


def _lease_renewer_command(settings: Settings) -> tuple[Sequence[str], str] | None:
    """The command and stdin with which the supervisor starts a lease renewer; None if there is none."""
    if settings.access is None:
        return None
    command = (sys.executable, "-P", "-m", lease_renewer.__name__)
    config = lease_renewer.RenewerConfig(settings.id, settings.access, settings.holder)
    return command, msgspec.json.encode(config).decode()
