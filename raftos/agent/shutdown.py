"""Stops the tasks of a daemon whose container or host ends with it, while they can still use the network.

Any other exit leaves the tasks running, for the next daemon to adopt.
"""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
from contextlib import suppress

import structlog

from raftos.agent import programs
from raftos.agent.agent import Agent
from raftos.agent.attempts import GRACE_S
from raftos.agent.heartbeats import ANNOUNCE_S, DRAIN_POLL_S
from raftos.agent.supervisor import procfs
from raftos.agent.supervisor.run import STORE_S, boot_s

INITS = ("tini", "docker-init", "podman-init", "catatonit", "dumb-init")
"""Programs that exit when their first child does."""
SYSTEMCTL_S = 60.0
"""Long, because systemd responds slowly while it stops all units of an overloaded host."""
EXIT_S = 30.0
"""The time that the daemon needs after its tasks, to report them and exit."""

_log = structlog.get_logger(__name__)


async def is_node_ending() -> bool:
    """Return whether the tasks cannot outlive this daemon, which is about to exit."""
    return _is_container_command() or await _is_host_stopping()


async def _is_host_stopping() -> bool:
    """Return whether systemd reports that the host is shutting down."""
    if "INVOCATION_ID" not in os.environ:  # systemd sets it for the processes of a unit.
        return False
    _extend_stop_timeout(SYSTEMCTL_S)
    try:
        state = await programs.run(["systemctl", "show", "--property=SystemState"], SYSTEMCTL_S)
    except (OSError, subprocess.SubprocessError) as error:
        _log.warning("cannot tell whether the host shuts down, so tasks keep running", reason=repr(error))
        return False
    return state.strip() == "SystemState=stopping"


def _is_container_command() -> bool:
    """Return whether this process is the first of a container, apart from its init."""
    pid = os.getpid()
    while (stat := procfs.read_stat(pid)) and (parent := stat.parent):
        is_first = procfs.read(f"/proc/{parent}/task/{parent}/children").split()[:1] == [str(pid)]
        if not (is_first and procfs.read(f"/proc/{parent}/comm").startswith(INITS)):
            return False
        pid = parent
    return pid == 1 or pid != os.getpid()  # `docker exec` also starts a process without a parent.


async def stop_slow_tasks(agent: Agent, drain_s: float) -> None:
    """During a drain, signal each task whose stop timeout would end more than `GRACE_S` after it."""
    _extend_stop_timeout(drain_s)
    end_s = boot_s() + drain_s + GRACE_S
    while True:
        _interrupt(agent, min_timeout_s=end_s - boot_s())
        await asyncio.sleep(DRAIN_POLL_S)


async def stop_remaining_tasks(agent: Agent) -> None:
    """Start no more tasks, signal those that run, wait for their stops and checkpoints, and report them."""
    if not (agent.running or agent.heartbeats.registered.is_set()):
        return
    _log.info("stopping the tasks, because this node shuts down", tasks=agent.running)
    agent.stop_starting()
    reporting = asyncio.create_task(agent.heartbeats.drain())
    longest_s = max(agent.stop_timeouts.values(), default=0.0) + STORE_S
    _extend_stop_timeout(longest_s)
    deadline_s = boot_s() + longest_s
    try:
        while _interrupt(agent) and boot_s() < deadline_s:  # noqa: ASYNC110 - once per process
            await asyncio.sleep(DRAIN_POLL_S)
        await asyncio.wait([reporting], timeout=ANNOUNCE_S)
    finally:
        reporting.cancel()


def _interrupt(agent: Agent, min_timeout_s: float = 0.0) -> bool:
    """Interrupt the tasks with at least this stop timeout, and return whether there are any."""
    runs = [run for run, timeout_s in agent.stop_timeouts.items() if timeout_s >= min_timeout_s]
    for run in runs:
        agent.interrupt(run, "its node shut down")
    return bool(runs)


def _extend_stop_timeout(wait_s: float) -> None:
    """Ask systemd not to kill this daemon during a wait (sd_notify(3)). The unit needs `NotifyAccess`."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        message = b"EXTEND_TIMEOUT_USEC=%d" % ((wait_s + EXIT_S) * 1e6)
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifier:
            notifier.sendto(
                message, socket.MSG_DONTWAIT, f"\0{address[1:]}" if address[0] == "@" else address
            )
