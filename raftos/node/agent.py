"""A machine that runs tasks and is no member: three to five members carry hundreds of them.

It keeps no state of the cluster and listens on no port. One sync after the other waits at a member, so news
reach it at once, also behind a network that lets nobody in. It finds the cluster again by the members it has
known last, which it writes down.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import random
import signal
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog

from raftos.agent.agent import Agent
from raftos.agent.calls import CallHandler
from raftos.agent.load_sampler import SAMPLE_INTERVAL_S, LoadSampler
from raftos.agent.router import NodeRouter
from raftos.client.contexts import Target
from raftos.client.core import Core
from raftos.common.durable import make_folder
from raftos.config import AgentConfig, save
from raftos.config.env import apply_overrides
from raftos.errors import RaftosError, StartupError
from raftos.node.local_agent import SYNC_S, load_of, settings_of
from raftos.rpc.cluster import STATUS, ShowStatus

LOOK_S = 30.0
"""How often it asks who the members are."""

_log = structlog.get_logger(__name__)


async def serve_tasks(config: AgentConfig, file: Path) -> None:
    """Run tasks until SIGTERM or SIGINT; they go on for as long as their lease lasts. Raises StartupError."""
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    # All agents begin somewhere else, or the first member would have all of them.
    endpoints = tuple(random.sample(config.endpoints, len(config.endpoints)))
    access = Target(endpoints, config.token, authority=config.authority)
    core = Core(access, timeout_s=SYNC_S, attempt_timeout_s=SYNC_S)
    data, probe = Path(config.data_dir), LoadSampler()
    lock = _lock(data)
    settings = settings_of(apply_overrides(config), data, "", access)
    agent = Agent(settings, core, data / "agent", lambda: load_of(probe))
    machines = NodeRouter(config.name, agent, core, access)
    errands = CallHandler(machines.served, access)
    agent.heartbeats.on_errands = errands.take
    probe.count_tasks = lambda: agent.running
    work = [
        asyncio.create_task(agent.run(), name="agent"),
        asyncio.create_task(_follow_members(core, config, file), name="members"),
        asyncio.create_task(_sample(probe), name="sample"),
    ]
    _log.info("serving tasks", cluster=config.cluster)
    try:
        await stop.wait()
    finally:
        for task in work:
            task.cancel()
        await asyncio.gather(*work, return_exceptions=True)
        await errands.close()
        await machines.close()
        await core.close()
        os.close(lock)


def _lock(folder: Path) -> int:
    """A lock on the folder, which ends with this process: two agents would both answer for its tasks."""
    try:
        make_folder(folder)
        lock = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    except OSError as error:
        raise StartupError(f"cannot use the data directory {folder}: {error.strerror}") from error
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(lock)
        raise StartupError(
            f"another agent uses {folder}; stop it first, or choose another directory"
        ) from error
    return lock


async def _sample(probe: LoadSampler) -> None:
    while True:
        await asyncio.sleep(SAMPLE_INTERVAL_S)
        probe.sample()


async def _follow_members(core: Core, config: AgentConfig, file: Path) -> None:
    """Know the members, and the certificates of the cluster, and write both down for the next start."""
    known = set(config.endpoints)
    while True:
        with suppress(RaftosError):
            status = await core.ask(STATUS, ShowStatus())
            found = {
                node.endpoint for node in status.nodes if node.role != "agent" and node.endpoint
            } or known
            if found != known or core.trust.authority != config.authority:
                core.open_pool().know(sorted(found))
                known = found
                config = msgspec.structs.replace(
                    config, endpoints=tuple(sorted(found)), authority=core.trust.authority
                )
                save(file, config)
        await asyncio.sleep(LOOK_S)
