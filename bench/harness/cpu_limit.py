"""Limits the CPU time of running processes, with cgroup v1 or v2. Needs root."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")
PERIOD_US = 100_000
"""The kernel's default, which Kubernetes uses too."""


@contextmanager
def cpu_limit(pid: int, cores: float) -> Iterator[None]:
    """Limit a process and its future children for the duration of the block."""
    is_v2 = (ROOT / "cgroup.controllers").exists()
    mount, controller, setting = (ROOT, "", "cpu.max") if is_v2 else (ROOT / "cpu", "cpu", "cpu.cfs_quota_us")
    lines = (line.split(":", 2) for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines())
    previous = mount / next(path for _, names, path in lines if controller in names.split(",")).lstrip("/")
    group = mount / f"raftos-bench-{pid}"
    group.mkdir()
    try:
        (group / setting).write_text(str(int(cores * PERIOD_US)))
        (group / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        for processes in sorted(group.rglob("cgroup.procs"), key=lambda path: -len(path.parts)):
            for each in processes.read_text().split():
                with suppress(ProcessLookupError):
                    (previous / "cgroup.procs").write_text(each)
            processes.parent.rmdir()
