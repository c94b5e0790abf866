"""Detects a memory kill under cgroup v1, where only one process dies and its parent may exit as usual."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

CHARGE_BYTES = 2**20
"""As in `agent/supervisor/cgroup_v1.py`, which decides the attempt's outcome by the same rule."""
_MEMORY_GROUP = re.compile(":memory:(.*)")


def has_exceeded_limit() -> bool:
    """Whether the kernel has killed a process for the limit of this attempt, which names its cgroup."""
    run = f"{os.environ.get('RAFTOS_TASK_ID')}-{os.environ.get('RAFTOS_TASK_ATTEMPT')}"
    with suppress(OSError, ValueError):
        own = _MEMORY_GROUP.search(Path("/proc/self/cgroup").read_text("utf-8"))
        if not own or not own[1].endswith(f"/{run}"):
            return False
        group = Path(f"/sys/fs/cgroup/memory{own[1]}")
        if re.search("oom_kill [1-9]", (group / "memory.oom_control").read_text()):
            peak_bytes = max(int(file.read_text()) for file in group.glob("memory.*max_usage_in_bytes"))
            return peak_bytes + CHARGE_BYTES >= int((group / "memory.limit_in_bytes").read_text())
    return False
