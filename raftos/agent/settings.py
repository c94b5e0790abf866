"""The settings of an agent."""

from __future__ import annotations

from pathlib import Path

import msgspec

from raftos.agent.accounts import Accounts
from raftos.agent.containers import ContainerEngine
from raftos.agent.job_runtime import JobRuntime
from raftos.client.contexts import Target
from raftos.rpc.agents import About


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
