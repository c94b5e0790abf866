"""The agent: runs on this machine what the cluster gives it, and says what became of it.

    cluster <-- sync, regularly and with news --> agent <-- orders, events --> keeper --> commands

It talks to the cluster like any client. `attempts.py` decides, `supervisor_client.py` has the commands run,
this file waits: for answers, for events, for the next second. Whatever stops it stops no command before its
lease ends.
"""

from __future__ import annotations

import asyncio
import secrets
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog

from raftos.agent import lease_renewer
from raftos.agent.attempts import Allocation, Attempts
from raftos.agent.certificates import InstanceCertificates
from raftos.agent.cleanup import remove_finished, remove_leftovers
from raftos.agent.environment import environment
from raftos.agent.exec import SESSION
from raftos.agent.gpu_sampler import GpuSampler
from raftos.agent.heartbeats import RETRY_S, Cluster, Heartbeats, first_of, spawn
from raftos.agent.instances import InstanceMonitor
from raftos.agent.outcomes import ended_of
from raftos.agent.output_names import OutputNames, run_in
from raftos.agent.output_store import OutputStore
from raftos.agent.ports import PortReservations, pick_ports
from raftos.agent.session import tmux
from raftos.agent.session.monitor import SessionMonitor
from raftos.agent.settings import Settings
from raftos.agent.supervisor.run import Order, boot_s
from raftos.agent.supervisor_client import End, Ended, Running, SupervisorClient
from raftos.client.services.identity import DIRECTORY_VARIABLE
from raftos.rpc.agents import Assigned, Load
from raftos.rpc.services import SIGN_INSTANCE
from raftos.state.domains.tasks import CORE, LARGE_OUTPUT_BYTES

CLEAN_UP_S = 0.25
SERVICE_OPEN_FILES = 65_536

_log = structlog.get_logger(__name__)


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
        self._gpus = GpuSampler()
        self.supervisor = SupervisorClient(folder, self._heard, kind=kind, stand_in=_stand_in(settings))
        self.sessions = SessionMonitor(self.supervisor, self._gpus)
        self.output_store = OutputStore(folder / "output")
        self.output_names = OutputNames(folder / "output-clusters.json")
        self._ports = PortReservations(pick_ports)
        self._attempts = Attempts(self, settings.about.capacity, settings.gpus, self._ports.reserve)
        self._due = asyncio.Event()
        """Set when the next sync is due: after a while, or because there is news."""
        self._chores: set[asyncio.Task[None]] = set()
        """Background work that ends with the agent."""
        self._to_clean: list[Ended] = []
        self._certificates = InstanceCertificates(
            settings.work, self.supervisor, lambda request: cluster.ask(SIGN_INSTANCE, request), self._heard
        )
        self._instances = InstanceMonitor(
            self.supervisor, lambda: self.heartbeats.address, self._due.set, self._certificates
        )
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
            gpus=self._gpus,
            load=load,
            stop=self.stop,
        )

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
            await asyncio.to_thread(remove_leftovers, self._settings.work, self._attempts.is_running)
            await asyncio.to_thread(
                self.output_store.find, lambda name: self._attempts.is_running(run_in(name))
            )
            spawn(self.heartbeats.renew_overdue_leases(), self._chores)
            spawn(self._gpus.run(), self._chores)
            spawn(self.sessions.run(), self._chores)
            if self._settings.containers:
                spawn(self._settings.containers.sweep(self._attempts.is_running), self._chores)
            spawn(self._instances.sample_cpu(), self._chores)
            spawn(self._certificates.keep_renewing(), self._chores)
            spawn(self.heartbeats.follow_address(), self._chores)
            await self.heartbeats.run(supervisor)
        finally:
            self._instances.close()
            self._to_clean.clear()  # The next start finds what they left.
            self._ports.retain(())
            tasks = (supervisor, *self.heartbeats.in_flight, *self._chores)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            with suppress(OSError):  # Something may run there still.
                self._settings.work.rmdir()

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
            address=self.heartbeats.address,
            endpoints=self.heartbeats.endpoints,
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
            spawn(self._clean_up_soon(), self._chores)
        self._to_clean.append(event)

    async def _clean_up_soon(self) -> None:
        """Count the output of ended tasks and remove their files, in one handoff for many."""

        def clean_up(events: Sequence[Ended]) -> None:
            remove_finished(self._settings.work, [event.run for event in events])
            for event in events:
                if event.end.output_bytes:
                    self.output_store.ended(self.output_names.of(event.run))

        await asyncio.sleep(CLEAN_UP_S if self._attempts.has_more else 0)
        events, self._to_clean = self._to_clean, []
        await asyncio.to_thread(clean_up, events)


def _stand_in(settings: Settings) -> tuple[Sequence[str], str] | None:
    """How the keeper starts a stand-in for this daemon."""
    if settings.access is None:
        return None
    command = (sys.executable, "-P", "-m", lease_renewer.__name__)
    return command, msgspec.json.encode(lease_renewer.Part(settings.id, settings.access)).decode()
