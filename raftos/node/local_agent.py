"""Builds the agent that runs inside a member.

A root daemon runs tasks as `task_user`, by default `nobody`. That user cannot enter the daemon's directories,
so tasks work under `/var/tmp`. Any other daemon runs tasks as itself, in its own data directory.
"""

from __future__ import annotations

import asyncio
import os
import pwd
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from importlib.metadata import version
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
import structlog

from raftos.agent import capacity
from raftos.agent.accounts import UID_RANGE, Accounts, can_switch_to
from raftos.agent.agent import Agent
from raftos.agent.containers import ContainerEngine, find_podman
from raftos.agent.gpus import check_declared, detect_gpus, inherited_variables
from raftos.agent.heartbeats import RETRY_S
from raftos.agent.job_directories import RootSettings
from raftos.agent.job_runtime import JobRuntime
from raftos.agent.load_sampler import LoadSampler
from raftos.agent.router import CallAgent, NodeRouter, ReadCopy
from raftos.agent.settings import Settings, holder_of
from raftos.agent.shutdown import is_node_ending, stop_remaining_tasks
from raftos.agent.supervisor import cgroup_v1, containment
from raftos.client.contexts import Target
from raftos.client.core import Core
from raftos.common.background import Jobs
from raftos.common.local_cluster import DIRECTORY_VARIABLE, task_variables
from raftos.config import AgentConfig, Config, storage_id, task_directories
from raftos.encryption import fscrypt
from raftos.errors import StartupError
from raftos.rpc.agents import About, Load
from raftos.state.domains.agents import (
    CONTAINERS,
    ENCRYPTED,
    ENFORCES,
    ISOLATED,
    MAX_TEXT_BYTES,
    PRIVATE_TMP,
    PRIVATE_UIDS,
    TMUX,
    VOLUME_ROOT,
)

UNPRIVILEGED = "nobody"
MIN_UID_BASE = 1_000
MAX_UID_BASE = 2**31 - UID_RANGE
MAX_PROCESSES = 2**22
HEARTBEAT_TIMEOUT_S = 3.5
"""The timeout of one heartbeat, including failover to other members."""

_log = structlog.get_logger(__name__)


class LocalAgent:
    """Runs tasks inside a member, and routes RPCs addressed to a node to that node's agent.

    `access` points to this member's own API. `relay_call` calls agents that have no API listener. Raises
    StartupError.
    """

    def __init__(
        self,
        config: Config,
        data: Path,
        access: Target,
        probe: LoadSampler,
        relay_call: CallAgent,
        read_copy: ReadCopy | None = None,
        avoids: Callable[[str], bool] | None = None,
    ) -> None:
        endpoint = access.endpoints[0]
        others = tuple(voter.endpoint for voter in config.voters if voter.id != config.member_id)
        self._takes_tasks = config.tasks
        self._core = Core(
            msgspec.structs.replace(access, endpoints=(endpoint, *others)),
            timeout_s=HEARTBEAT_TIMEOUT_S,
            attempt_timeout_s=HEARTBEAT_TIMEOUT_S,
            on_members=lambda: None,  # It also fails over to the members that joined later.
        )
        # The process that renews task leases while this member is down tries the other members first.
        renewer_access = msgspec.structs.replace(access, endpoints=(*others, endpoint))
        settings = settings_of(config, data, endpoint, renewer_access)
        self._agent = Agent(settings, self._core, data / "agent", lambda: load_of(probe))
        self.router = NodeRouter(
            config.name,
            self._agent,
            self._core,
            access,
            runs=config.tasks,
            relay_call=relay_call,
            read_copy=read_copy,
            avoids=avoids,
        )
        self.served = self.router.served
        """The handlers of the node RPCs, for the API to serve."""
        probe.count_tasks_with(lambda: self._agent.running)

    @asynccontextmanager
    async def running(self, repair_due: asyncio.Event | None = None) -> AsyncIterator[None]:
        """Run the agent during the block, unless the setting `tasks` is false. Tasks outlive a repair."""
        jobs = Jobs()
        if self._takes_tasks:
            jobs.start("agent", self._agent.run, retry_s=RETRY_S)
        self._agent.locks.acquire()  # Also without tasks, it may have homes and volumes.
        try:
            yield
            if self._takes_tasks and not (repair_due and repair_due.is_set()) and await is_node_ending():
                await stop_remaining_tasks(self._agent)
        finally:
            await jobs.stop()
            self._agent.locks.release()
            await self.router.close()
            await self._core.close()


def settings_of(config: Config | AgentConfig, data: Path, endpoint: str, access: Target) -> Settings:
    """Build an agent's settings from the configuration. Raises StartupError if they are unusable."""
    user = user_of(config)
    work = data / "agent" / "work" if user is None else task_directories(config).work
    _check_task_defaults(config)
    takes_tasks = isinstance(config, AgentConfig) or config.tasks
    if takes_tasks:
        _check_delegation(containers=config.containers)
    gpus = detect_gpus()
    resources = capacity.capacity(({"gpu": len(gpus)} if gpus else {}) | config.resources)
    check_declared(gpus, resources.get("gpu", 0))
    volumes = (data / "agent" if user is None else task_directories(config).homes).absolute() / "volumes"
    return Settings(
        id=config.member_id,
        holder=holder_of(data) if data.exists() else "",
        about=About(
            config.name,
            endpoint,
            version("raftos-cluster"),
            resources,
            _labels(config, isolated=user is not None),
        ),
        gpus=gpus,
        user=user,
        work=work,
        job_root=_job_root(data, work, isolated=user is not None),
        volumes=volumes,
        task_env=inherited_variables(gpus) | task_variables(is_own_user=user is None) | config.task_env,
        memory_bytes=config.task_memory_bytes or None,
        max_processes=config.task_max_processes or None,
        private_tmp=config.task_private_tmp,
        containers=_container_engine(storage_id(config), data) if config.containers else None,
        capabilities=_capabilities(config) | _volume_label(str(volumes)),
        jobs=JobRuntime(user, work, config.task_env),
        access=access,
        accounts=_accounts(config, isolated=user is not None),
        advertised=config.task_address or urlsplit(endpoint).hostname or "",
    )


def _job_root(data: Path, work: Path, *, isolated: bool) -> RootSettings:
    """Return the directory for the files of jobs, with its mode and encryption key."""
    key_id = fscrypt.key_id_of(data)
    if isolated:
        return RootSettings(work.parent, 0o711, key_id)
    return RootSettings(Path(os.environ.get(DIRECTORY_VARIABLE) or work.parent), 0o700, key_id)


def _check_delegation(*, containers: bool) -> None:
    """Warn if the daemon's cgroup is not delegated; with containers, raise StartupError."""
    own = containment.writable_cgroup()
    if own is None or not containment.needs_delegation(own):
        return
    remedy = "add `Delegate=yes` and `KillMode=process` to the daemon's systemd unit"
    if containers:
        raise StartupError(f"the setting `containers` needs a delegated cgroup, and {own} is not; {remedy}")
    if own.suffix == ".service":
        _log.warning(f"systemd stops this unit if one of its tasks runs out of memory; {remedy}")


def check_task_settings(config: Config | AgentConfig) -> None:
    """Raise StartupError if a setting for tasks is unusable, or podman is needed and unusable."""
    _check_task_defaults(config)
    _accounts(config, isolated=user_of(config) is not None)
    if config.containers:
        find_podman()


def _check_task_defaults(config: Config | AgentConfig) -> None:
    """Raise StartupError if `task_env` or a default limit of tasks is invalid."""
    for name, value in config.task_env.items():
        if not name or "=" in name or "\0" in name + value:
            raise StartupError(f"task_env: the variable {name!r} has an invalid name or a NUL character")
    if config.task_memory_bytes < 0 or not 0 <= config.task_max_processes <= MAX_PROCESSES:
        raise StartupError(
            f"task_memory_bytes must be at least 0, and task_max_processes 0 to {MAX_PROCESSES}"
        )


def _container_engine(node_id: str, data: Path) -> ContainerEngine:
    podman = find_podman()
    if os.geteuid() != 0 or containment.writable_cgroup() is None:
        raise StartupError(
            "the setting `containers` needs a daemon that runs as root and can write to cgroup v2"
        )
    return ContainerEngine(podman, node_id, data / "agent" / "images")


def _volume_label(root: str) -> dict[str, str]:
    """Return the label that names the volumes' directory, unless the path is no valid label."""
    return {VOLUME_ROOT: root} if root.isprintable() and len(root.encode()) <= MAX_TEXT_BYTES else {}


def _capabilities(config: Config | AgentConfig) -> dict[str, str]:
    """Return the labels that say which limits this node enforces, and which features it offers."""
    limits = containment.delegated_controllers(containment.writable_cgroup()).union(
        cgroup_v1.writable_groups()
    )
    offers = {TMUX: shutil.which("tmux"), CONTAINERS: config.containers, PRIVATE_TMP: config.task_private_tmp}
    return {ENFORCES: ",".join(sorted(limits)) or "none"} | {name: "yes" for name in offers if offers[name]}


def _accounts(config: Config | AgentConfig, *, isolated: bool) -> Accounts:
    """Validate and return the settings for the uids and homes of tasks. Raises StartupError."""
    base = config.task_uid_base
    if (base or config.task_accounts) and not isolated:
        raise StartupError(
            "task_uid_base and task_accounts need a daemon that runs as root, and a task_user other than "
            "root; otherwise set task_uid_base to 0 and remove task_accounts"
        )
    if base and not (MIN_UID_BASE <= base <= MAX_UID_BASE and can_switch_to(base)):
        raise StartupError(
            f"task_uid_base must be 0, or from {MIN_UID_BASE} to {MAX_UID_BASE} and mapped in this "
            "user namespace"
        )
    for account in config.task_accounts.values():
        try:
            uid = pwd.getpwnam(account).pw_uid
        except KeyError:
            raise StartupError(f"task_accounts: there is no user {account!r} on this machine") from None
        if uid == 0:
            raise StartupError(f"task_accounts: {account!r} has uid 0; choose an unprivileged account")
    homes = task_directories(config).homes
    if not homes.is_absolute() or (base and not homes.parent.is_dir()):
        raise StartupError(f"task_home_dir {str(homes)!r} must be an absolute path in an existing directory")
    return Accounts(base, str(homes), config.task_accounts)


def _labels(config: Config | AgentConfig, *, isolated: bool) -> dict[str, str]:
    """Return the node's labels. Those for isolation and encryption are detected, and cannot be configured."""
    detected = {ISOLATED, PRIVATE_UIDS, ENCRYPTED}
    labels = {label: value for label, value in config.labels.items() if label not in detected}
    if fscrypt.key_id_of(Path(config.data_dir)):
        labels[ENCRYPTED] = "yes"
    if config.task_uid_base:
        labels[PRIVATE_UIDS] = "yes"
    return {**labels, ISOLATED: "yes"} if isolated else labels


def user_of(config: Config | AgentConfig) -> str | None:
    """Return the user that tasks run as; None for the daemon's own. Raises StartupError."""
    own = os.geteuid()
    name = config.task_user or (UNPRIVILEGED if own == 0 else None)
    if name is None:
        return None
    try:
        uid = pwd.getpwnam(name).pw_uid
    except KeyError:
        raise StartupError(
            f"there is no user {name} on this machine to run tasks as; choose another task_user, or set "
            "tasks to false"
        ) from None
    if uid != own != 0:
        raise StartupError(f"only root can run tasks as {name}; start the daemon as root, or unset task_user")
    return None if uid == own else name


def load_of(probe: LoadSampler) -> Load:
    """Return the host's CPU and memory use as fractions, for a heartbeat."""
    load = probe.load()
    return Load(load["cpu_percent"] / 100, load["memory_percent"] / 100)
