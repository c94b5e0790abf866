"""Builds the agent that runs inside a member.

Tasks of a daemon that runs as root run as `task_user`, by default `nobody`, who may enter none of the
daemon's folders: so they work beneath `/var/tmp`. Any other daemon runs them as itself, in its own folder.
"""

from __future__ import annotations

import asyncio
import os
import pwd
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.metadata import version
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from raftos.agent import capacity
from raftos.agent.accounts import UID_RANGE, Accounts, can_switch_to
from raftos.agent.agent import Agent, Settings
from raftos.agent.job_runtime import JobRuntime
from raftos.agent.load_sampler import LoadSampler
from raftos.agent.router import NodeRouter, RunErrand
from raftos.client.contexts import Target
from raftos.client.core import Core
from raftos.config import AgentConfig, Config, task_directories
from raftos.encryption import fscrypt
from raftos.errors import StartupError
from raftos.rpc.agents import About, Load
from raftos.state.domains.agents import ENCRYPTED, ISOLATED

UNPRIVILEGED = "nobody"
PRIVATE_UIDS = "private_uids"
"""The label, `yes`, of a node that gives each principal its own uid."""
MIN_UID_BASE, MAX_UID_BASE = 1_000, 2**31 - UID_RANGE
SYNC_S = 3.5
"""How long one sync is tried, at one member after the other."""


class LocalAgent:
    """The machine of a member: its part in tasks, and the way to all the other ones. Raises StartupError.

    `access` is the way to this member's own API, `errand` the one to machines that do not listen.
    """

    def __init__(
        self, config: Config, data: Path, access: Target, probe: LoadSampler, errand: RunErrand
    ) -> None:
        endpoint = access.endpoints[0]
        others = tuple(voter.endpoint for voter in config.voters if voter.id != config.member_id)
        self._takes_tasks = config.tasks
        self._core = Core(
            msgspec.structs.replace(access, endpoints=(endpoint, *others)),
            timeout_s=SYNC_S,
            attempt_timeout_s=SYNC_S,
        )
        # The others first: it is needed while this member is away.
        away = msgspec.structs.replace(access, endpoints=(*others, endpoint))
        settings = settings_of(config, data, endpoint, away)
        self._agent = Agent(settings, self._core, data / "agent", lambda: load_of(probe))
        self._machines = NodeRouter(
            config.name, self._agent, self._core, access, runs=config.tasks, errand=errand
        )
        self.served = self._machines.served
        """Verbs about machines, for the API."""
        probe.count_tasks = lambda: self._agent.running

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run tasks, unless that is switched off."""
        agent = asyncio.create_task(self._agent.run(), name="agent") if self._takes_tasks else None
        try:
            yield
        finally:
            if agent is not None:
                agent.cancel()
                await asyncio.wait([agent])
            await self._machines.close()
            await self._core.close()


def settings_of(config: Config | AgentConfig, data: Path, endpoint: str, access: Target) -> Settings:
    """Raises StartupError where tasks cannot run as they are to."""
    user = user_of(config)
    work = data / "agent" / "work" if user is None else task_directories(config).work
    for name, value in config.task_env.items():
        if not name or "=" in name or "\0" in name + value:
            raise StartupError(f"task_env: the variable {name!r} has an invalid name or a NUL character")
    return Settings(
        id=config.member_id,
        about=About(
            config.name,
            endpoint,
            version("raftos-cluster"),
            capacity.capacity(config.resources),
            _labels(config, isolated=user is not None),
        ),
        gpus=tuple(capacity.gpus()),
        user=user,
        work=work,
        task_env=config.task_env,
        jobs=JobRuntime(user, work, config.task_env),
        access=access,
        accounts=_accounts(config, isolated=user is not None),
        advertised=config.task_address or urlsplit(endpoint).hostname or "",
    )


def _accounts(config: Config | AgentConfig, *, isolated: bool) -> Accounts:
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
    """The machine's labels. Whether it is isolated follows from how it runs tasks: nobody can claim it."""
    detected = {ISOLATED, PRIVATE_UIDS, ENCRYPTED}
    labels = {label: value for label, value in config.labels.items() if label not in detected}
    if fscrypt.key_id_of(Path(config.data_dir)):
        labels[ENCRYPTED] = "yes"
    if config.task_uid_base:
        labels[PRIVATE_UIDS] = "yes"
    return {**labels, ISOLATED: "yes"} if isolated else labels


def user_of(config: Config | AgentConfig) -> str | None:
    """The user that tasks run as; None for the daemon's own. Raises StartupError."""
    own = os.geteuid()
    wanted = config.task_user or (UNPRIVILEGED if own == 0 else None)
    if wanted is None:
        return None
    try:
        found = pwd.getpwnam(wanted).pw_uid
    except KeyError:
        raise StartupError(
            f"there is no user {wanted} on this machine to run tasks as; choose another task_user, or set "
            "tasks to false"
        ) from None
    if found != own != 0:
        raise StartupError(
            f"only root can run tasks as {wanted}; start the daemon as root, or unset task_user"
        )
    return None if found == own else wanted


def load_of(probe: LoadSampler) -> Load:
    load = probe.load()
    return Load(load["cpu_percent"] / 100, load["memory_percent"] / 100)
