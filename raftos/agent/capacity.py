"""The CPUs and memory that this node offers to tasks.

A container, unit or slice may have less than the host: the lowest limit of the daemon's cgroup and its
ancestors applies, in cgroup v1 and v2.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from pathlib import Path

import psutil

from raftos.agent.supervisor.procfs import cgroups, read
from raftos.state.domains.tasks import CORE


def capacity(more: Mapping[str, int], process: Path = Path("/proc/self")) -> dict[str, int]:
    """Return the node's `cpu` in millicores and `memory` in bytes. `more` adds to or overrides them."""
    detected = {
        "cpu": min([len(os.sched_getaffinity(0)) * CORE, *_cpu_limits(process)]),
        "memory": min([psutil.virtual_memory().total, *_memory_limits(process)]),
    }
    return {**detected, **more}


def _cpu_limits(process: Path) -> Iterator[int]:
    for group in cgroups(process, "cpu"):
        limit = read(f"{group}/cpu.max") or " ".join(
            read(f"{group}/cpu.cfs_{name}_us") for name in ("quota", "period")
        )
        match limit.split():
            case [quota, period] if quota.isdigit():
                yield int(quota) * CORE // int(period)


def _memory_limits(process: Path) -> Iterator[int]:
    for group in cgroups(process, "memory"):
        for name in ("memory.max", "memory.limit_in_bytes"):
            if (limit := read(f"{group}/{name}").strip()).isdigit():
                yield int(limit)
