"""Freezes the processes of a command: with the freezer of cgroup v2 (Linux 5.2), or else with SIGSTOP.

SIGKILL ends a process in either state without running it. The freezer of cgroup v1 is not used, because its
processes die only once they are thawed, which the last guard could not do.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterable
from contextlib import suppress

from raftos.agent.supervisor import procfs
from raftos.agent.supervisor.containment import Group


class Freezer:
    def __init__(self, group: Group) -> None:
        self._group = group

    def freeze(self) -> bool:
        """Freeze the command's processes. Returns False if one cannot be stopped.

        Call it repeatedly, because a new process group can miss SIGSTOP.
        """
        if freeze_cgroup(self._group.cgroup):
            return True
        pids = self._group.pids()
        _signal_groups(_process_groups(pids), signal.SIGSTOP)
        try:
            for pid in pids:  # killpg(2) succeeds even if it may not signal some processes.
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGSTOP)
        except PermissionError:
            return False
        return True

    def is_cgroup_frozen(self) -> bool:
        return bool(self._group.cgroup) and procfs.read(f"{self._group.cgroup}/cgroup.freeze") == "1\n"

    def thaw(self) -> None:
        """Let the frozen processes of the command continue."""
        # Children go first, because a shell with job control would not wait for a stopped child.
        if not freeze_cgroup(self._group.cgroup, frozen=False):
            _signal_groups(reversed(_process_groups(self._group.pids())), signal.SIGCONT)


def freeze_cgroup(cgroup: str, *, frozen: bool = True) -> bool:
    """Freeze or thaw a cgroup with its descendants. Returns False without a cgroup or its freezer."""
    with suppress(OSError):
        if cgroup:
            procfs.write(f"{cgroup}/cgroup.freeze", f"{frozen:d}")
            return True
    return False


def kill_stopped(pids: Iterable[int]) -> None:
    """Kill the process groups of those processes that are stopped, without letting them run.

    Children go first: the kernel continues a stopped process group once its parent has exited.
    """
    pids = list(pids)  # All count for the order: a parent that waits in vfork(2) is not stopped.
    processes = map(procfs.read_stat, pids)
    stopped = {process.group for process in processes if process and process.state == "T"}
    newest_first = reversed(_process_groups(pids))
    _signal_groups((group for group in newest_first if group in stopped), signal.SIGKILL)


def _process_groups(pids: Iterable[int]) -> list[int]:
    """Return the process groups of these processes, oldest first, except those of init and of the caller."""
    processes = [process for process in map(procfs.read_stat, pids) if process]
    processes.sort(key=lambda process: (process.started_ticks, process.pid))
    groups = dict.fromkeys(process.group for process in processes)
    return [group for group in groups if group > 1 and group != os.getpgrp()]


def _signal_groups(groups: Iterable[int], number: int) -> None:
    """Signal these process groups, which also reaches a child that is being forked."""
    for group in groups:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(group, number)
