"""Gives commands less CPU and disk weight than the daemon. Whatever the kernel does not offer is skipped.

Nice values stay unchanged, because a program can see its own, and could not restore it.
"""

from __future__ import annotations

import ctypes
import os
from contextlib import suppress
from pathlib import Path

from raftos.agent.supervisor.procfs import write

DAEMON_WEIGHT = 1_000
"""In cgroup v2, against 100 for all commands together."""
V1_SHARES = 512
"""For all commands together, against 1,024 for each thread of the daemon."""
AUTOGROUP_NICE = 5
"""A third of the default weight. It counts only in the root CPU cgroup; see sched(7)."""
IOPRIO_SET = {"x86_64": 251, "aarch64": 30}.get(os.uname().machine)
"""The number of the system call ioprio_set(2), for which libc has no wrapper."""
IOPRIO_WHO_PGRP = 2
LOWEST_BEST_EFFORT = 2 << 13 | 7
"""The I/O class 2 (best effort) with its lowest priority, 7."""

_syscall = ctypes.CDLL(None).syscall


def favour_daemon(leaf: Path) -> None:
    """Raise the weights of the daemon's cgroup v2, whose sibling holds the commands."""
    with suppress(OSError):
        write(f"{leaf.parent}/cgroup.subtree_control", "+io")
    for name in ("cpu.weight", "io.weight", "io.bfq.weight"):
        with suppress(OSError):
            write(f"{leaf}/{name}", str(DAEMON_WEIGHT))


def lower_session(pid: int) -> None:
    """Lower the weights of a command that leads a new session."""
    with suppress(OSError):  # Without CAP_SYS_ADMIN, the kernel allows this ten times a second.
        write(f"/proc/{pid}/autogroup", str(AUTOGROUP_NICE))
    if IOPRIO_SET is not None and ctypes.sizeof(ctypes.c_long) == 8:
        _syscall(IOPRIO_SET, IOPRIO_WHO_PGRP, pid, LOWEST_BEST_EFFORT)
