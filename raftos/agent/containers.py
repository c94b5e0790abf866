"""Runs tasks in podman containers, and removes the records that killed containers leave.

A container's cgroup is below its task's, so the supervisor kills it without podman's help.
"""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
from collections.abc import Callable, Sequence

import psutil
import structlog

from raftos.agent.supervisor.run import RESULT, Order
from raftos.agent.supervisor.spawn import oom_score

PODMAN_TIMEOUT_S = 60
RETRY_S = 5
_ENGINE_VARIABLE = re.compile("CONTAINERS_.*|REGISTRY_AUTH_FILE|(?i:(https?|no)_proxy)")
_ENV_FILE_LINE = re.compile(r"\w[^\s=]*=[^\r\n]{0,15000}")

_log = structlog.get_logger(__name__)


class ContainerEngine:
    def __init__(self, podman: str, node_id: str) -> None:
        self._podman = podman
        self._prefix = f"raftos-{node_id}-"
        self._environment = {
            name: value for name, value in os.environ.items() if _ENGINE_VARIABLE.fullmatch(name)
        }
        self.sweep_due = asyncio.Event()

    def wrap(self, order: Order, image: str, read_only: Sequence[str]) -> Order:
        """The order that runs this one in a container, with the directories `read_only` mounted."""
        variables = {**order.environment, "RAFTOS_RESULT": f"{order.scratch}/{RESULT}"}
        # Values stay off the command line. Those that do not fit a line of an env file are inherited.
        inherited = {
            name: value
            for name, value in variables.items()
            if not _ENV_FILE_LINE.fullmatch(f"{name}={value}")
        }
        optional = {
            "workdir": order.folder,
            "memory": order.memory_bytes,
            "memory-swap": order.memory_bytes,
            # These replace podman's defaults: 2,048 processes, 64 MB, and no OOM score adjustment.
            "pids-limit": order.max_processes or -1,
            "shm-size": order.memory_bytes or psutil.virtual_memory().total,
            "oom-score-adj": oom_score(),
        }
        # `Z` relabels a directory for this container; SELinux would otherwise deny access to it.
        argv = [
            self._podman, "run", "--rm", "--quiet", f"--name={self._prefix}{order.run}", "--network=host",
            "--cgroup-manager=cgroupfs", "--cgroups=no-conmon", "--log-driver=none", "--http-proxy=false",
            "--no-healthcheck", "--env-file=/dev/stdin", f"--volume={order.scratch}:{order.scratch}:Z",
            *(f"--volume={path}:{path}:ro,Z" for path in read_only),
            *(f"--env={name}" for name in inherited),
            *(f"--{name}={value}" for name, value in optional.items() if value),
            "--", image, *order.argv,
        ]  # fmt: skip
        lines = "".join(f"{name}={value}\n" for name, value in variables.items() if name not in inherited)
        return order._replace(
            argv=argv,
            environment=inherited | self._environment,
            container_env=lines,
            user=None,
            uid=None,
            home=None,
            folder=None,
        )

    async def sweep(self, is_running: Callable[[str], bool]) -> None:
        """Remove the containers of ended attempts, now and whenever `sweep_due` is set, until cancelled."""
        while True:
            self.sweep_due.clear()
            try:
                for name in (await self._call("ps", "--all", "--format={{.Names}}")).split():
                    if name.startswith(self._prefix) and not is_running(name.removeprefix(self._prefix)):
                        await self._call("rm", "--force", "--ignore", "--volumes", "--time=0", name)
            except (OSError, subprocess.SubprocessError) as error:
                _log.warning("cannot remove stopped containers", reason=getattr(error, "stderr", str(error)))
                await asyncio.sleep(RETRY_S)
            else:
                await self.sweep_due.wait()

    async def _call(self, *arguments: str) -> str:
        command = [self._podman, "--cgroup-manager=cgroupfs", *arguments]
        done = await asyncio.to_thread(
            subprocess.run, command, capture_output=True, text=True, check=True, timeout=PODMAN_TIMEOUT_S
        )
        return done.stdout
