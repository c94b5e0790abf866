"""The settings of an agent."""

from __future__ import annotations

import hashlib
from pathlib import Path

import msgspec

from raftos.agent.accounts import Accounts
from raftos.agent.containers import ContainerEngine
from raftos.agent.job_directories import RootSettings
from raftos.agent.job_runtime import JobRuntime
from raftos.agent.supervisor.procfs import boot_id
from raftos.client.contexts import Target
from raftos.rpc.agents import About


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The identity of an agent, and how it runs commands."""

    id: str
    holder: str = ""
    """See `holder_of`."""
    about: About
    gpus: tuple[str, ...] = ()
    """The GPUs' names in `CUDA_VISIBLE_DEVICES`. An allocation refers to them by index."""
    user: str | None = None
    """The system user that commands run as; None for the daemon's own user."""
    work: Path
    """The parent of the commands' working directories; `user` must be able to enter it."""
    job_root: RootSettings | None = None
    """Where jobs get their directories; by default beside `work`."""
    volumes: Path | None = None
    """The parent of the volumes, which `user` must be able to reach; by default in the agent's directory."""
    access: Target | None = None
    """How the lease renewer reaches the cluster while this daemon is down; None disables the renewer."""
    accounts: Accounts = Accounts()
    task_env: dict[str, str] = {}
    jobs: JobRuntime | None = None
    containers: ContainerEngine | None = None
    capabilities: dict[str, str] = {}
    """Node labels detected on the host, added after the configured labels up to the limit on labels."""
    memory_bytes: int | None = None
    """The memory limit of tasks that reserve no memory."""
    max_processes: int | None = None
    private_tmp: bool = False
    advertised: str = ""
    """The host at which other nodes reach this node's tasks; empty to detect the address."""


def holder_of(data: Path) -> str:
    """Identify a data directory during one boot: a restarted daemon gets the same value, and no copy does."""
    found = data.stat()
    return hashlib.sha256(f"{boot_id()} {found.st_dev} {found.st_ino}".encode()).hexdigest()[:16]
