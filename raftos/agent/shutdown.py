"""Stops the tasks of a daemon whose container ends with it, before the kernel kills them."""

from __future__ import annotations

import asyncio
import os

import structlog

from raftos.agent.agent import Agent
from raftos.agent.attempts import GRACE_S
from raftos.agent.heartbeats import ANNOUNCE_S, DRAIN_POLL_S
from raftos.agent.supervisor import procfs
from raftos.agent.supervisor.run import boot_s

INITS = ("tini", "docker-init", "podman-init", "catatonit", "dumb-init")
"""Programs that exit when their first child does."""

_log = structlog.get_logger(__name__)


def is_container_command() -> bool:
    """Whether this process is the first of a container, apart from its init."""
    pid = os.getpid()
    while (stat := procfs.read_stat(pid)) and (parent := stat.parent):
        is_first = procfs.read(f"/proc/{parent}/task/{parent}/children").split()[:1] == [str(pid)]
        if not (is_first and procfs.read(f"/proc/{parent}/comm").startswith(INITS)):
            return False
        pid = parent
    return pid == 1 or pid != os.getpid()  # `docker exec` also starts a process without a parent.


async def stop_slow_tasks(agent: Agent, drain_s: float) -> None:
    """During a drain, signal each task whose stop timeout would end more than `GRACE_S` after it."""
    end_s = boot_s() + drain_s + GRACE_S
    while True:
        agent.interrupt(min_grace_s=end_s - boot_s())
        await asyncio.sleep(DRAIN_POLL_S)


async def stop_remaining_tasks(agent: Agent) -> None:
    """Signal all tasks, wait for their stop timeouts at most, and report them as lost."""
    if not agent.running:
        return
    _log.info("stopping the tasks, which cannot outlive this container", tasks=agent.running)
    reporting = asyncio.create_task(agent.heartbeats.drain())
    deadline_s = boot_s() + agent.interrupt()
    try:
        while agent.running and boot_s() < deadline_s:
            await asyncio.sleep(DRAIN_POLL_S)
            agent.interrupt()  # One that was queued here may have started.
        await asyncio.wait([reporting], timeout=ANNOUNCE_S)
    finally:
        reporting.cancel()
