"""Tracks and kills all processes of a command, by cgroup or by process tree.

| kind   | a command's processes are                            | its memory limit is                      |
|--------|------------------------------------------------------|------------------------------------------|
| cgroup | the members of its own cgroup (v2)                   | enforced by the kernel if the controller |
|        |                                                      | is delegated, otherwise by sampling      |
| tree   | the descendants of its main process, and the orphans | enforced by sampling                     |
|        | with its mark, which the supervisor inherits         |                                          |

`tree` is the fallback when cgroups are not writable. Cgroups are created beneath the supervisor's own, as
systemd's CGROUP_DELEGATION requires, under one parent per agent. The parent's name is derived from the
agent's directory, so the next supervisor finds any leftovers.

Controllers are disabled while the daemon is down. systemd starts the next daemon in the unit's own cgroup,
and the kernel admits no process to a cgroup that has controllers enabled for its children.
"""

from __future__ import annotations

import errno
import os
import signal
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Literal, NamedTuple, Protocol

from raftos.agent.supervisor import procfs
from raftos.agent.supervisor.procfs import read, write
from raftos.agent.supervisor.weights import favour_daemon

MARK = "RAFTOS_TASK_MARK"
"""The environment variable, random per command, that identifies its processes after they are orphaned."""
LEAF = "daemon"
"""The leaf cgroup for the daemon's processes: a cgroup that enables controllers may hold none itself."""
CONTROLLERS = ("cpu", "memory", "pids")
CPU_PERIOD_US = 100_000
"""The kernel's default period for CPU quotas."""
EMPTY_WITHIN_S = 0.5
"""How long a cleanup waits for killed processes to leave their cgroups."""

OomCause = Literal["limit", "node"]
"""What was exhausted: the command's own memory limit, or the memory of the host or of an ancestor cgroup."""


class Limits(NamedTuple):
    """A command's cgroup limits: `cpu` in millicores, `memory` in bytes, `pids` in processes or threads."""

    cpu: int | None = None
    memory: int | None = None
    pids: int | None = None
    cpu_weight: int | None = None
    oom_group: bool = True
    """Whether exceeding `memory` kills all its processes, instead of the largest."""

    @property
    def controllers(self) -> set[str]:
        return {name for name in CONTROLLERS if getattr(self, name) is not None}

    @property
    def cpu_quota_us(self) -> int:
        return (self.cpu or 0) * CPU_PERIOD_US // 1000


class Group(Protocol):
    """The processes of one command. `main_pid` is None once its main process is reaped."""

    main_pid: int | None
    cgroup: str
    """The directory of its cgroup v2; empty if it has none."""
    limits_memory: bool
    """Whether the kernel enforces the command's memory limit. If not, the supervisor samples its usage."""

    def entered(self) -> AbstractContextManager[None]:
        """Move the supervisor into the command's cgroup, so that children start in it. Raises OSError."""

    def adopt(self, pid: int) -> None:
        """Move a process into the command's cgroup. Raises OSError."""

    def limit(self, limits: Limits) -> frozenset[str]:
        """Set the cgroup's resource limits; return the cgroup controllers in effect.

        Call this after leaving the `entered()` context. Raises OSError.
        """

    def container_parent(self) -> str:
        """Prepare the cgroup for a container; return the value of podman's `--cgroup-parent`.

        Call this before `entered()`. Raises OSError.
        """

    def pids(self) -> list[int]: ...

    def kill(self) -> None: ...

    def cpu_s(self) -> float | None:
        """Return CPU seconds of all the command's processes, including exited ones; None if not tracked."""

    def oom_cause(self) -> OomCause | None:
        """Return why the OOM killer killed one of the processes; None if it did not, or that is unknown."""

    def oom_kills(self) -> int:
        """Return how many of the processes the kernel's OOM killer has killed."""

    def remove(self) -> bool:
        """Remove the command's cgroup. Return False if processes are still exiting; the caller retries."""


class Containment(Protocol):
    kind: str
    limits_memory: bool
    """Whether the kernel enforces memory limits. If not, the supervisor samples memory usage."""
    spared: set[int]
    """Children of the supervisor that belong to no command, such as the lease renewer."""

    def group(self, run: str, mark: str, limits: Limits) -> Group:
        """Create the cgroup or process tree that tracks a command about to start. Raises OSError."""

    def suspend_limits(self) -> None:
        """Disable the cgroup controllers, so that systemd can start a daemon. Commands lose their limits."""

    def resume_limits(self) -> None:
        """Enable the cgroup controllers again. The caller then sets the limits of running commands."""

    def clean_up(self) -> None:
        """Kill the processes of every command, and remove their cgroups."""


# Containment by cgroup.


class Cgroup:
    """The cgroup of one command. `home` is the supervisor's own cgroup."""

    def __init__(self, path: str, home: Path, controllers: frozenset[str]) -> None:
        self.cgroup = path
        self._entry = path
        """The cgroup in which its main process starts: `cgroup`, or a leaf below it for podman."""
        self._home = home
        self._controllers = controllers
        self.main_pid: int | None = None
        self.limits_memory = "memory" in controllers

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Move the supervisor into the cgroup for the block, so that children start in it."""
        write(f"{self._entry}/cgroup.procs", "0")
        try:
            yield
        finally:
            write(f"{self._home}/cgroup.procs", "0")

    def adopt(self, pid: int) -> None:
        """Move a process into the cgroup."""
        write(f"{self._entry}/cgroup.procs", str(pid))

    def limit(self, limits: Limits) -> frozenset[str]:
        """Set the cgroup's resource limits, and return the controllers in effect."""
        if limits.memory is not None and "memory" in self._controllers:
            write(f"{self.cgroup}/memory.oom.group", f"{limits.oom_group:d}")
            with suppress(OSError):  # `memory.swap.max` is missing on a kernel without swap.
                write(f"{self.cgroup}/memory.swap.max", "0")
            write(f"{self.cgroup}/memory.max", str(limits.memory))
        if limits.cpu_weight is not None and "cpu" in self._controllers:
            write(f"{self.cgroup}/cpu.weight", str(limits.cpu_weight))
        if limits.cpu is not None and "cpu" in self._controllers:
            write(f"{self.cgroup}/cpu.max", f"{limits.cpu_quota_us} {CPU_PERIOD_US}")
        if limits.pids is not None and "pids" in self._controllers:
            write(f"{self.cgroup}/pids.max", str(limits.pids))
        return self._controllers

    def container_parent(self) -> str:
        """Prepare the cgroup for a container, and return the value of podman's `--cgroup-parent`."""
        # A cgroup with processes cannot enable controllers for its children, so podman gets a leaf.
        self._entry = f"{self.cgroup}/engine"
        os.mkdir(self._entry)
        return self.cgroup.removeprefix(str(_mount()))

    def pids(self) -> list[int]:
        groups = [self.cgroup] if self._entry == self.cgroup else subtree(self.cgroup)
        return [int(pid) for group in groups for pid in read(f"{group}/cgroup.procs").split()]

    def kill(self) -> None:
        kill_group(self.cgroup)

    def cpu_s(self) -> float | None:
        used_us = counters(f"{self.cgroup}/cpu.stat").get("usage_usec")
        return None if used_us is None else used_us / 1e6

    def oom_cause(self) -> OomCause | None:
        """Return why the OOM killer killed one of the processes; None if it did not, or that is unknown."""
        if "memory" not in self._controllers:
            return None
        # `oom_kill` counts kills for any cause, and `oom` the times that a limit in this subtree was reached.
        events = counters(f"{self.cgroup}/memory.events")
        if not events.get("oom_kill"):
            return None
        return "limit" if events.get("oom") else "node"

    def oom_kills(self) -> int:
        return counters(f"{self.cgroup}/memory.events").get("oom_kill", 0)

    def remove(self) -> bool:
        return remove_group(self.cgroup)


class Cgroups:
    """Creates a cgroup below `base` for each command. `home` is the supervisor's own cgroup."""

    kind = "cgroup"

    def __init__(self, base: Path, home: Path, controllers: frozenset[str]) -> None:
        self._base = base
        self._home = home
        self._controllers = controllers
        self.spared: set[int] = set()
        self.limits_memory = "memory" in controllers

    def group(self, run: str, mark: str, limits: Limits) -> Group:
        """Create the cgroup of a command that is about to start."""
        path = f"{self._base}/{run}"
        try:
            os.mkdir(path)
        except FileNotFoundError:
            os.makedirs(path)
        return Cgroup(path, self._home, self._controllers)

    def suspend_limits(self) -> None:
        """Disable the cgroup controllers, so that systemd can start a daemon."""
        if self._controllers:
            # Disable controllers in every nested cgroup, because a container runtime enables its own there.
            for group in (*subtree(str(self._base)), self._base.parent):
                disabled = " ".join(f"-{name}" for name in read(f"{group}/cgroup.subtree_control").split())
                # Disabling fails if another agent in the same systemd unit still uses the controllers.
                with suppress(OSError):
                    write(f"{group}/cgroup.subtree_control", disabled)
            self._controllers = frozenset()

    def resume_limits(self) -> None:
        """Enable the cgroup controllers again after `suspend_limits`."""
        if not self._controllers and self._home.name == LEAF:
            self._controllers = _enable(self._base.parent, self._base)

    def clean_up(self) -> None:
        """Kill the processes of every command, and remove their cgroups."""
        if not self._base.exists():
            return
        kill_group(str(self._base))
        deadline_s = time.monotonic() + EMPTY_WITHIN_S
        remaining = [Cgroup(str(path), path, frozenset()) for path in self._base.iterdir() if path.is_dir()]
        while remaining and time.monotonic() < deadline_s:
            remaining = [group for group in remaining if not group.remove()]
            time.sleep(0.001)
        with suppress(OSError):
            self._base.rmdir()


def subtree(path: str) -> list[str]:
    """Return a cgroup and its descendants, children first."""
    return [group for group, _, _ in os.walk(path, topdown=False)]


def remove_group(path: str) -> bool:
    """Remove a cgroup and its descendants; False if a process is still in one."""
    try:
        os.rmdir(path)
    except OSError:
        with suppress(OSError):
            for group in subtree(path):
                os.rmdir(group)
        return not os.path.exists(path)
    return True


def kill_group(path: str) -> None:
    """Kill a cgroup and its descendants: atomically, or one process at a time before Linux 5.14."""
    try:
        write(f"{path}/cgroup.kill", "1")
    except OSError:
        groups = subtree(path)
        for _ in range(100):  # Processes may have forked since the list was read.
            pids = [int(pid) for group in groups for pid in read(f"{group}/cgroup.procs").split()]
            if not pids:
                return
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def writable_cgroup() -> Path | None:
    """Return the daemon's cgroup v2, if it may create children there."""
    mount = _mount()
    if mount is None:
        return None
    group = _own_group(mount)
    if group.name == LEAF:  # A supervisor has already moved the daemon into the leaf.
        group = group.parent
    return group if os.access(group, os.W_OK) else None


def delegated_controllers(group: Path | None) -> set[str]:
    """Return those of `CONTROLLERS` that are delegated to this cgroup."""
    if group is None or not _is_delegated(group):
        return set()
    return set(CONTROLLERS).intersection(read(f"{group}/cgroup.controllers").split())


def needs_delegation(group: Path) -> bool:
    """Return whether the cgroup has controllers that its children cannot get, because it holds processes.

    That rule exempts the root cgroup, which has no `cgroup.type`. In a delegated cgroup, the supervisor moves
    the processes to a leaf.
    """
    has_controllers = not set(CONTROLLERS).isdisjoint(read(f"{group}/cgroup.controllers").split())
    is_occupied = (group / "cgroup.type").exists() and bool(read(f"{group}/cgroup.procs"))
    return has_controllers and is_occupied and not _is_delegated(group)


def base_name(folder: Path) -> str:
    """Return the name of the parent cgroup of the agent with this directory."""
    status = folder.stat()
    return f"raftos-{status.st_dev:x}-{status.st_ino:x}"


def open_cgroups(folder: Path) -> Cgroups | None:
    """Create the parent cgroup of the agent with this directory, killing any leftover processes in it.

    Return None if cgroup v2 is missing or not writable.
    """
    mount = _mount()
    daemon_group = writable_cgroup()
    if mount is None or daemon_group is None:
        return None
    base = daemon_group / base_name(folder)
    try:
        Cgroups(base, daemon_group, frozenset()).clean_up()
        base.mkdir(exist_ok=True)
        if not _may_enter(base):
            base.rmdir()
            return None
    except OSError:
        return None
    controllers = _enable(daemon_group, base)
    return Cgroups(base, _own_group(mount), controllers)


def _own_group(mount: Path) -> Path:
    """Return the cgroup v2 of this process, from the line that starts with `0::` (cgroups(7))."""
    lines = read("/proc/self/cgroup").splitlines()
    path = next((line.removeprefix("0::") for line in lines if line.startswith("0::")), "")
    return mount / path.lstrip("/")


def _mount() -> Path | None:
    """The cgroup v2 mount point: field 5 of its line in proc_pid_mountinfo(5). The type follows a dash."""
    for line in read("/proc/self/mountinfo").splitlines():
        before, _, after = line.partition(" - ")
        if after.startswith("cgroup2 "):
            return Path(before.split()[4])
    return None


def _may_enter(group: Path) -> bool:
    """Return whether a process can be moved into the cgroup, tested with a forked child."""
    child = os.fork()
    if child == 0:
        try:
            write(f"{group}/cgroup.procs", "0")
        except OSError:
            os._exit(1)
        os._exit(0)
    _, status = os.waitpid(child, 0)
    return status == 0


def _enable(daemon_group: Path, base: Path) -> frozenset[str]:
    """Enable the controllers delegated to `daemon_group` for the cgroups under `base`, and return them."""
    delegated = delegated_controllers(daemon_group)
    if not delegated:
        return frozenset()
    enable_line = " ".join(f"+{name}" for name in delegated)
    leaf = daemon_group / LEAF
    try:
        leaf.mkdir(exist_ok=True)
        base.mkdir(exist_ok=True)  # systemd removes empty cgroups when the unit stops.
        for pid in read(f"{daemon_group}/cgroup.procs").split():
            with suppress(ProcessLookupError):
                write(f"{leaf}/cgroup.procs", pid)
        write(f"{daemon_group}/cgroup.subtree_control", enable_line)
        write(f"{base}/cgroup.subtree_control", enable_line)
    except OSError:
        return frozenset()
    favour_daemon(leaf)
    return frozenset(delegated)


def _is_delegated(group: Path) -> bool:
    """Return whether systemd has marked the cgroup as delegated (`Delegate=yes`)."""
    for attribute in ("user.delegate", "trusted.delegate"):
        with suppress(OSError):
            if os.getxattr(group, attribute) == b"1":
                return True
    return False


# Containment by process tree.


class Branch:
    """A command's processes without a cgroup, found by ancestry and by a marker environment variable."""

    def __init__(self, tree: Tree, mark: str) -> None:
        self._tree = tree
        self.mark = mark
        self.cgroup = ""
        self.limits_memory = False
        self.main_pid: int | None = None

    def entered(self) -> AbstractContextManager[None]:
        """Return a context that does nothing: there is no cgroup to enter."""
        return nullcontext()

    def adopt(self, pid: int) -> None:
        """Do nothing: a child of the supervisor with the mark is found as an orphan."""

    def limit(self, limits: Limits) -> frozenset[str]:
        """Return no controllers: without a cgroup, the kernel enforces no limit."""
        return frozenset()

    def container_parent(self) -> str:
        raise OSError(errno.ENOTSUP, "containers need a writable cgroup v2 hierarchy")

    def pids(self) -> list[int]:
        main_pids = [] if self.main_pid is None else [self.main_pid]
        return procfs.with_descendants([*main_pids, *self._tree.orphans_of(self.mark)])

    def kill(self) -> None:
        # Parents are killed first. Children forked meanwhile become orphans, found in the next round.
        for _ in range(100):
            processes = map(procfs.read_stat, self.pids())
            pids = [process.pid for process in processes if process and process.state != "Z"]
            if not pids:
                return
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def cpu_s(self) -> float | None:
        return None

    def oom_cause(self) -> OomCause | None:
        return None

    def oom_kills(self) -> int:
        return 0

    def remove(self) -> bool:
        self._tree.forget(self)
        return True


class Tree:
    """Tracks commands without cgroups, and attributes the supervisor's orphans to them."""

    kind = "tree"
    limits_memory = False

    def __init__(self) -> None:
        self.spared: set[int] = set()
        self._branches: dict[str, Branch] = {}
        self._marks: dict[int, str | None] = {}
        """The value of the `MARK` environment variable of each orphaned process seen so far, by pid."""

    def group(self, run: str, mark: str, limits: Limits) -> Group:
        """Start tracking the processes of a command by its mark."""
        branch = Branch(self, mark)
        self._branches[mark] = branch
        return branch

    def orphans_of(self, mark: str) -> list[int]:
        """Return the pids of orphaned processes whose marker environment variable equals `mark`.

        If only one command is running, orphans without the variable are included too.
        """
        started_pids = {branch.main_pid for branch in self._branches.values()} | self.spared
        orphans = [pid for pid in procfs.children(os.getpid()) if pid not in started_pids]
        self._marks = {pid: self._marks.get(pid) or self._mark_of(pid) for pid in orphans}
        wanted = {mark, None} if len(self._branches) == 1 else {mark}
        return [pid for pid, orphan_mark in self._marks.items() if orphan_mark in wanted]

    def _mark_of(self, pid: int) -> str | None:
        """Return the mark of the command that a process belongs to, from its environment."""
        for mark in self._branches:
            if procfs.has_in_environment(pid, f"{MARK}={mark}".encode()):
                return mark
        return None

    def forget(self, branch: Branch) -> None:
        self._branches.pop(branch.mark, None)

    def suspend_limits(self) -> None:
        """Do nothing: there are no kernel limits."""

    def resume_limits(self) -> None:
        """Do nothing: there are no kernel limits."""

    def clean_up(self) -> None:
        """Do nothing: without cgroups, a previous supervisor's processes are found from its record file."""


def counters(file: str) -> dict[str, int]:
    """Parse a file of lines such as `usage_usec 1234`."""
    return {name: int(value) for name, value in (line.split() for line in read(file).splitlines())}
