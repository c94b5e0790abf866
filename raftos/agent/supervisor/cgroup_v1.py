"""Adds the limits of cgroup v1 to another containment, which still tracks and kills the processes.

A command joins a v1 group, below the daemon's own, only for the controllers that limit it. Without a CPU
limit it joins the parent of those groups, which has less weight than the daemon.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from raftos.agent.supervisor.containment import (
    CONTROLLERS,
    Containment,
    Group,
    Limits,
    OomCause,
    base_name,
    counters,
    remove_group,
    writable_cgroup,
)
from raftos.agent.supervisor.procfs import cgroups, read, write
from raftos.agent.supervisor.weights import V1_SHARES

CHARGE_BYTES = 2**20
"""The allocation that fails may be several pages, so the peak usage can stay this far below the limit."""


def writable_groups() -> dict[str, Path]:
    """This process's v1 groups in which it may create children, by controller."""
    groups = {}
    for controller in CONTROLLERS:
        candidates = cgroups(Path("/proc/self"), controller)
        # Only a v1 group has a `tasks` file.
        group = next((path for path in candidates if (path / "tasks").is_file()), None)
        if group and os.access(group, os.W_OK) and os.access(group / "tasks", os.W_OK):
            groups[controller] = group
    return groups


def _mounts(kind: str) -> list[str]:
    """Return the mount points of the filesystems of this type."""
    return [line.split()[4] for line in read("/proc/self/mountinfo").splitlines() if f" - {kind} " in line]


def _mirrors(parent: str) -> list[str]:
    """Return the paths of a container's `--cgroup-parent` in every v1 hierarchy."""
    # The container runtime creates them, and leaves them there.
    return [mount + parent for mount in _mounts("cgroup")]


class V1Group:
    """A command's v1 groups, by controller, around the `Group` that tracks its processes."""

    def __init__(self, inner: Group, paths: dict[str, Path], shared_cpu: Path | None = None) -> None:
        self._shared_cpu = shared_cpu
        self._inner = inner
        self._paths = paths
        self.cgroup = inner.cgroup
        self._mirrors: list[str] = []
        self.limits_memory = inner.limits_memory or "memory" in paths

    @property
    def main_pid(self) -> int | None:
        return self._inner.main_pid

    @main_pid.setter
    def main_pid(self, pid: int | None) -> None:
        self._inner.main_pid = pid

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Move this thread into the command's v1 groups for the block, so that children start in them."""
        # Writing 0 moves the calling thread. The callbacks move it back to the daemon's groups.
        with self._inner.entered(), ExitStack() as stack:
            if self._shared_cpu is not None:
                with suppress(OSError):
                    write(f"{self._shared_cpu}/tasks", "0")
                    stack.callback(write, f"{self._shared_cpu.parent}/tasks", "0")
            for path in self._paths.values():
                os.makedirs(path, exist_ok=True)
                write(f"{path}/tasks", "0")
                stack.callback(write, f"{path.parent.parent}/tasks", "0")
            yield

    def adopt(self, pid: int) -> None:
        """Move a process into the command's cgroups."""
        self._inner.adopt(pid)
        if self._shared_cpu is not None:
            with suppress(OSError):
                write(f"{self._shared_cpu}/cgroup.procs", str(pid))
        for path in self._paths.values():
            os.makedirs(path, exist_ok=True)
            write(f"{path}/cgroup.procs", str(pid))

    def limit(self, limits: Limits) -> frozenset[str]:
        """Set the command's resource limits, and return the controllers that enforce them."""
        if "cpu" in self._paths:
            write(f"{self._paths['cpu']}/cpu.cfs_quota_us", str(limits.cpu_quota_us))
        if "pids" in self._paths:
            write(f"{self._paths['pids']}/pids.max", str(limits.pids))
        if "memory" in self._paths:
            path = self._paths["memory"]
            write(f"{path}/memory.limit_in_bytes", str(limits.memory))
            write(f"{path}/memory.swappiness", "0")
            with suppress(OSError):  # This limit requires swap accounting.
                write(f"{path}/memory.memsw.limit_in_bytes", str(limits.memory))
        return self._inner.limit(limits).union(self._paths)

    def container_parent(self) -> str:
        """Prepare the cgroup for a container, and return the value of podman's `--cgroup-parent`."""
        parent = self._inner.container_parent()
        self._paths = {}  # podman sets the limits.
        self._mirrors = _mirrors(parent)
        return parent

    def pids(self) -> list[int]:
        return self._inner.pids()

    def kill(self) -> None:
        self._inner.kill()

    def cpu_s(self) -> float | None:
        return self._inner.cpu_s()

    def oom_cause(self) -> OomCause | None:
        """Return why the OOM killer killed one of the processes; None if it did not."""
        path = self._paths.get("memory")
        if path is None:
            return self._inner.oom_cause()
        if not self.oom_kills():
            return None
        # cgroup v1 does not count OOM events by cause, so check whether the usage ever reached the limit.
        peak = max(int(read(f"{path}/{kind}.max_usage_in_bytes") or 0) for kind in ("memory", "memory.memsw"))
        limit = int(read(f"{path}/memory.limit_in_bytes") or 0)
        return "limit" if peak + CHARGE_BYTES >= limit else "node"

    def oom_kills(self) -> int:
        path = self._paths.get("memory")
        if path is None:
            return self._inner.oom_kills()
        return counters(f"{path}/memory.oom_control").get("oom_kill", 0)

    def remove(self) -> bool:
        """Remove the command's cgroups. Return False if processes are still exiting."""
        return self._inner.remove() and all(
            remove_group(str(path)) for path in (*self._paths.values(), *self._mirrors)
        )


class V1Containment:
    """Adds v1 limits to `inner`. `daemon_groups` comes from `writable_groups`; `folder` is the agent's."""

    def __init__(self, inner: Containment, daemon_groups: dict[str, Path], folder: Path) -> None:
        self._inner = inner
        self._bases = {name: path / base_name(folder) for name, path in daemon_groups.items()}
        self._created = [str(base) for base in self._bases.values()]
        unified = writable_cgroup()
        if unified:
            unified_base = str(unified / base_name(folder))
            unified_mount = _mounts("cgroup2")[0]
            self._created += _mirrors(unified_base.removeprefix(unified_mount))
        self.kind = inner.kind
        self.spared = inner.spared
        self.limits_memory = inner.limits_memory or "memory" in daemon_groups
        self._remove_groups()
        self._shared_cpu = None
        base = self._bases.get("cpu")
        if base:
            with suppress(OSError):
                base.mkdir(exist_ok=True)
                write(f"{base}/cpu.shares", str(V1_SHARES))
                # A new group has no real-time budget, so a program that uses the daemon's would fail there.
                real_time_us = int(read(f"{base.parent}/cpu.rt_runtime_us") or 0)
                if not real_time_us:
                    self._shared_cpu = base

    def group(self, run: str, mark: str, limits: Limits) -> Group:
        """Return the group for a new command, with a v1 path for each controller that limits it."""
        paths = {name: self._bases[name] / run for name in self._bases.keys() & limits.controllers}
        return V1Group(self._inner.group(run, mark, limits), paths, self._shared_cpu)

    def suspend_limits(self) -> None:
        self._inner.suspend_limits()

    def resume_limits(self) -> None:
        self._inner.resume_limits()

    def clean_up(self) -> None:
        self._inner.clean_up()
        self._remove_groups()

    def _remove_groups(self) -> None:
        for path in self._created:
            remove_group(path)
