"""Turns an assigned attempt into an order for the supervisor."""

from __future__ import annotations

import asyncio
import base64
import signal
import sys
from collections.abc import Callable, Sequence

import msgspec

from raftos.agent.attempts import GRACE_S, Allocation
from raftos.agent.certificates import InstanceCertificates
from raftos.agent.cleanup import TMP_SUFFIX
from raftos.agent.containers import Mount
from raftos.agent.environment import with_thread_defaults
from raftos.agent.preparations import CannotPrepare
from raftos.agent.settings import Settings
from raftos.agent.supervisor.run import STORE_S, Order
from raftos.agent.supervisor.spawn import user
from raftos.agent.volumes import VolumeStore
from raftos.client.services.identity import DIRECTORY_VARIABLE
from raftos.common.limits import MAX_PAUSE_S
from raftos.launcher import layout
from raftos.rpc.agents import Assigned
from raftos.state.domains.tasks import CORE, LARGE_OUTPUT_BYTES, Spec, job_of
from raftos.state.domains.tasks.instance import TRANSFER_WARNING, TransferStep, VolumeMount
from raftos.state.domains.volumes import volume_variable

TRANSFER_MEMORY_BYTES = 1 << 30
SERVICE_OPEN_FILES = 65_536
_TRANSFER_COMMAND = (sys.executable, "-P", "-X", "utf8", "-m", "raftos.agent.transfer")
_SECRET_FILE = ".raftos-secrets/{}"  # noqa: S105 - a path


def is_job(spec: Spec) -> bool:
    """Whether the job launcher runs it. With an image, a program of that name could be the image's own."""
    return job_of(spec) is not None and (spec.image is None or spec.has_launcher_token)


def can_resume(assigned: Assigned) -> bool:
    """Return whether it is a job whose next attempt gets its checkpoint."""
    return is_job(assigned.spec) and not (assigned.spec.image or assigned.service)


def with_scratch(order: Order, scratch: str) -> Order:
    """Move a job's order, and the paths in its allocation, to another scratch directory."""
    paths = {"folder": order.folder or scratch, "logs_marker": f"{scratch}/{layout.LOGS_MARKER}"}
    return order._replace(scratch=scratch, note=order.note | paths)


class OrderBuilder:
    """`output_of(run)` is the directory for an attempt's output."""

    def __init__(
        self,
        settings: Settings,
        certificates: InstanceCertificates,
        volumes: VolumeStore,
        output_of: Callable[[str], str],
    ) -> None:
        self._settings = settings
        self._certificates = certificates
        self._volumes = volumes
        self._output_of = output_of
        self._is_shared = settings.user is not None

    def build(
        self, run: str, assigned: Assigned, taken: Allocation, variables: dict[str, str], until_s: float
    ) -> Order:
        """Return the order for a command on the host. For a container, `prepare` completes it."""
        settings = self._settings
        spec = assigned.spec
        needs = taken.needs
        account = taken.account
        assert account is not None
        argv = [word if assigned.item is None else word.replace("{}", assigned.item) for word in spec.argv]
        needs_tmp = settings.private_tmp and not spec.image and "TMPDIR" not in variables | spec.env
        order = Order(
            run=run,
            argv=argv,
            environment=with_thread_defaults(assigned, {**settings.task_env, **variables, **spec.env}),
            user=account.user, uid=account.uid, home=account.home,
            folder=spec.cwd,
            scratch=f"{settings.work}/{run}",
            tmp=f"{settings.work}/{run}{TMP_SUFFIX}" if needs_tmp else None,
            output=self._output_of(run),
            until_s=until_s,
            time_limit_s=None if spec.time_limit_ms is None else spec.time_limit_ms / 1000,
            memory_bytes=needs.get("memory") or settings.memory_bytes,
            max_processes=settings.max_processes,
            cpu_weight=max(1, min(10_000, needs["cpu"] * 100 // CORE)),
            open_files=SERVICE_OPEN_FILES if assigned.service else None,
            note=msgspec.to_builtins(taken),
            output_limit_bytes=spec.output_limit_bytes or (LARGE_OUTPUT_BYTES if spec.large_output else None),
            stop_signal=signal.Signals[f"SIG{spec.stop_signal}"].value if spec.stop_signal else None,
            grace_s=taken.grace_s if taken.grace_s != GRACE_S or taken.volumes else None,
            signals_main_only=spec.stop_target == "main",
            files=_files(assigned),
            store_s=STORE_S if can_resume(assigned) else 0.0,
            max_pause_s=MAX_PAUSE_S if taken.pauses else 0.0,
            is_service=assigned.service is not None,
        )  # fmt: skip
        return self._with_launcher(order) if spec.image is None and is_job(spec) else order

    def _with_launcher(self, order: Order) -> Order:
        """Change a job's order to run the launcher, with the variables that say how to stop it."""
        jobs = self._settings.jobs
        argv, defaults = jobs.prepare(order.argv) if jobs else (order.argv, {})
        server = jobs.fork_server() if jobs else None
        if server and argv[0] == server[0]:  # Otherwise the command only reports an error.
            order = order._replace(fork_server=server)
        stop = {layout.STOP_VARIABLE: f"{order.stop_signal or signal.SIGTERM:d} {order.signals_main_only:d}"}
        stop[layout.GRACE_VARIABLE] = str(order.grace_s or GRACE_S)
        # An instance's lease may never expire, and its service replaces one that cannot start.
        stop[layout.LEASE_VARIABLE] = str(0 if "service" in order.note else order.note.get("lease_s", 0))
        return order._replace(argv=argv, environment={**defaults, **order.environment, **stop})

    @staticmethod
    def needs_preparation(assigned: Assigned) -> bool:
        """Return whether an attempt needs an image, a certificate or volumes before it can start."""
        service = assigned.service
        return assigned.spec.image is not None or bool(
            service and (service.tls or service.volumes or service.transfer)
        )

    async def prepare(self, assigned: Assigned, order: Order) -> Order:
        """Provide an attempt's volumes, certificate and container, and return the completed order.

        Raises CannotPrepare.
        """
        service = assigned.service
        in_container = assigned.spec.image is not None
        if service and service.transfer:
            return await self._as_transfer(order, service.transfer, service.volumes)
        variables = {}
        mounts = []
        for volume in service.volumes if service else ():
            owner = None if in_container else (order.uid, order.uid) if order.uid else user(order.user)[1:3]
            await asyncio.to_thread(self._volumes.prepare, volume, owner)
            if in_container:
                path = volume.path or f"/volumes/{volume.name}"
                mounts.append(Mount(str(self._volumes.path(volume)), path))
            else:
                path = str(await asyncio.to_thread(self._volumes.link, volume, is_shared=self._is_shared))
            variables[volume_variable(volume.name)] = path
        if service and service.tls:
            await self._certificates.provide(order)
            folder = variables[DIRECTORY_VARIABLE] = str(self._certificates.folder(order.run))
            mounts.append(Mount(folder, folder, is_read_only=True))
        order = order._replace(environment={**order.environment, **variables})
        return await self._in_container(assigned, order, mounts) if in_container else order

    async def _as_transfer(self, order: Order, step: TransferStep, volumes: Sequence[VolumeMount]) -> Order:
        """Change an order to run one step of a volume transfer, as the daemon's user.

        Only the state machine submits such a task, so no user has chosen its command or variables.
        """
        if not (volumes or order.home):
            raise CannotPrepare("this node keeps no home for you, because your tasks have no private uid")
        await asyncio.to_thread(self._volumes.make_root)
        paths = [str(self._volumes.path(each)) for each in volumes] or [str(order.home)]
        argv = [*_TRANSFER_COMMAND, step.action, step.path, *paths]
        for volume in volumes:
            warning = await asyncio.to_thread(self._volumes.reserve_link, volume, is_shared=self._is_shared)
            if warning and step.must_keep_path:
                raise CannotPrepare(f"{warning}; remove the cause, or accept another path with --force")
            if warning:
                order = order._replace(environment={**order.environment, TRANSFER_WARNING: warning})
        return order._replace(
            argv=argv, user=None, uid=None, home=None, cpu_weight=100, memory_bytes=TRANSFER_MEMORY_BYTES
        )

    async def _in_container(self, assigned: Assigned, order: Order, mounts: list[Mount]) -> Order:
        """Pull the task's image if necessary, and change its order to run in a container."""
        engine = self._settings.containers
        spec = assigned.spec
        service = assigned.service
        if engine is None or spec.image is None:
            raise CannotPrepare("the node's setting `containers` is off")
        image = await engine.resolve(
            spec.image, service.image if service else None, pull=bool(service and service.pull)
        )
        order = order._replace(
            stop_signal=order.stop_signal or image.stop_signal,
            note={**order.note, "image": msgspec.to_builtins(image.digests)},
        )
        for number, path in enumerate(assigned.files):
            mounts.append(Mount(f"{order.scratch}/{_SECRET_FILE.format(number)}", path, is_read_only=True))
        if not is_job(spec):
            return engine.wrap(order, image.reference, mounts)
        # The launcher runs on the host, and podman is its program.
        for name, path in (
            (layout.WORK_FOLDER, layout.CONTAINER_INPUTS),
            (layout.OUTPUT_FOLDER, layout.CONTAINER_OUTPUT),
        ):
            mounts.append(Mount(f"{order.scratch}/{name}", path))
        own = {name: value for name, value in order.environment.items() if name.startswith("RAFTOS_")}
        inner = {name: value for name, value in order.environment.items() if name != layout.TOKEN_VARIABLE}
        inner["RAFTOS_OUTPUT"] = layout.CONTAINER_OUTPUT
        wrapped = engine.wrap(order._replace(argv=order.argv[2:], environment=inner), image.reference, mounts)
        outer = {**own, **wrapped.environment, layout.CONTAINER_VARIABLE: "1"}
        return self._with_launcher(wrapped._replace(argv=[*order.argv[:2], *wrapped.argv], environment=outer))


def _files(assigned: Assigned) -> dict[str, str] | None:
    """Return the secret files, by their path below the scratch directory."""
    prefix = f"{layout.WORK_FOLDER}/" if is_job(assigned.spec) else ""
    return {
        _SECRET_FILE.format(number) if assigned.spec.image else prefix + path: base64.b64encode(
            content
        ).decode()
        for number, (path, content) in enumerate(assigned.files.items())
    } or None
