"""Tracks and kills all processes of a command, by cgroup or by process tree.

| kind   | a command's processes are                                      | its memory limit is             |
|--------|----------------------------------------------------------------|---------------------------------|
| cgroup | the members of a group of its own (cgroup v2)                  | the kernel's, if the controller |
|        |                                                                | is delegated, else measured     |
| tree   | the descendants of its first process, and orphans that have    | measured                        |
|        | its mark in their environment: they come to the keeper         |                                 |

The second is for whoever may not write the first. Groups lie beneath the keeper's own, as the rules of
delegation want it (CGROUP_DELEGATION of systemd), in one folder for each agent. That one's name is made of
the agent's folder, so whoever comes next finds what was left.

Controllers are disabled while the daemon is away. systemd starts the next daemon in the unit's own cgroup,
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
from typing import NamedTuple, Protocol

from raftos.agent.supervisor import procfs
from raftos.agent.supervisor.procfs import read, write

MARK = "RAFTOS_TASK_MARK"
"""The variable by which processes are known that left their session; random for each command."""
LEAF = "daemon"
"""The group for the processes of a delegated one: with controllers for its children that holds none."""
CONTROLLERS = ("cpu", "memory", "pids")
CPU_PERIOD_US = 100_000
EMPTY_WITHIN_S = 0.5


class Limits(NamedTuple):
    """The hard limits are named after their controllers: millicores, bytes, and processes or threads."""

    cpu: int | None = None
    memory: int | None = None
    pids: int | None = None
    cpu_weight: int | None = None

    @property
    def controllers(self) -> set[str]:
        return {name for name in CONTROLLERS if getattr(self, name) is not None}

    @property
    def cpu_quota_us(self) -> int:
        return (self.cpu or 0) * CPU_PERIOD_US // 1000


class Group(Protocol):
    """The processes of one command; `first` is the pid of the command itself, until it was waited for."""

    first: int | None
    limits_memory: bool
    """Whether the kernel enforces the limit on all of its memory. If not, the supervisor samples it."""

    def entered(self) -> AbstractContextManager[None]:
        """Make the keeper a member meanwhile: whatever it starts is one for good. Raises OSError."""

    def limit(self, limits: Limits) -> frozenset[str]:
        """Set limits once the supervisor has left; return the controllers in effect. Raises OSError."""

    def container_parent(self) -> str:
        """Prepare for a container, before `entered`; return podman's `--cgroup-parent`. Raises OSError."""

    def pids(self) -> list[int]: ...

    def kill(self) -> None: ...

    def cpu_s(self) -> float | None:
        """Processor time of all, ended ones too; None if only wait(2) knows."""

    def hit_memory_limit(self) -> bool: ...

    def remove(self) -> bool:
        """Clean up; False if processes that are just ending are in the way, to be tried again."""


class Containment(Protocol):
    kind: str
    limits_memory: bool
    """Whether the kernel holds the limit; otherwise whoever has the group measures it."""
    spared: set[int]
    """Children of the keeper that are no command's."""

    def group(self, run: str, mark: str, limits: Limits) -> Group:
        """A group for a command that is about to start. Raises OSError."""

    def suspend_limits(self) -> None:
        """Disable the controllers, so that systemd can start a daemon. Groups lose their limits."""

    def resume_limits(self) -> None:
        """Enable the controllers again. The caller then sets the limits of existing groups."""

    def clean_up(self) -> None:
        """End every process of every group, and remove them."""


# Groups of the kernel.


class Cgroup:
    """A group; `home` is the keeper's own one."""

    def __init__(self, path: str, home: Path, controllers: frozenset[str]) -> None:
        self._path = self._entry = path
        self._home = home
        self._controllers = controllers
        self.first: int | None = None
        self.limits_memory = "memory" in controllers

    @contextmanager
    def entered(self) -> Iterator[None]:
        write(f"{self._entry}/cgroup.procs", "0")
        try:
            yield
        finally:
            write(f"{self._home}/cgroup.procs", "0")

    def limit(self, limits: Limits) -> frozenset[str]:
        if limits.memory is not None and "memory" in self._controllers:
            write(f"{self._path}/memory.oom.group", "1")
            with suppress(OSError):  # Without swap there is no such file.
                write(f"{self._path}/memory.swap.max", "0")
            write(f"{self._path}/memory.max", str(limits.memory))
        if limits.cpu_weight is not None and "cpu" in self._controllers:
            write(f"{self._path}/cpu.weight", str(limits.cpu_weight))
        if limits.cpu is not None and "cpu" in self._controllers:
            write(f"{self._path}/cpu.max", f"{limits.cpu_quota_us} {CPU_PERIOD_US}")
        if limits.pids is not None and "pids" in self._controllers:
            write(f"{self._path}/pids.max", str(limits.pids))
        return self._controllers

    def container_parent(self) -> str:
        # A cgroup with processes cannot enable controllers for its children, so podman gets a leaf.
        self._entry = f"{self._path}/engine"
        os.mkdir(self._entry)
        return self._path.removeprefix(str(_mount()))

    def pids(self) -> list[int]:
        groups = [self._path] if self._entry == self._path else subtree(self._path)
        return [int(pid) for group in groups for pid in read(f"{group}/cgroup.procs").split()]

    def kill(self) -> None:
        kill_group(self._path)

    def cpu_s(self) -> float | None:
        used_us = counters(f"{self._path}/cpu.stat").get("usage_usec")
        return None if used_us is None else used_us / 1e6

    def hit_memory_limit(self) -> bool:
        return (
            "memory" in self._controllers and counters(f"{self._path}/memory.events").get("oom_kill", 0) > 0
        )

    def remove(self) -> bool:
        return remove_group(self._path)


class Cgroups:
    kind = "cgroup"

    def __init__(self, base: Path, home: Path, controllers: frozenset[str]) -> None:
        self._base = base
        self._home = home
        self._controllers = controllers
        self.spared: set[int] = set()
        self.limits_memory = "memory" in controllers

    def group(self, run: str, mark: str, limits: Limits) -> Group:
        path = f"{self._base}/{run}"
        try:
            os.mkdir(path)
        except FileNotFoundError:
            os.makedirs(path)
        return Cgroup(path, self._home, self._controllers)

    def suspend_limits(self) -> None:
        if self._controllers:
            # A container runtime enables more controllers, at every level.
            for group in (*subtree(str(self._base)), self._base.parent):
                disabled = " ".join(f"-{name}" for name in read(f"{group}/cgroup.subtree_control").split())
                with suppress(OSError):  # Another agent in the same unit may still use them.
                    write(f"{group}/cgroup.subtree_control", disabled)
            self._controllers = frozenset()

    def resume_limits(self) -> None:
        if not self._controllers and self._home.name == LEAF:
            self._controllers = _enable(self._base.parent, self._base)

    def clean_up(self) -> None:
        if not self._base.exists():
            return
        kill_group(str(self._base))
        deadline = time.monotonic() + EMPTY_WITHIN_S
        left = [Cgroup(str(path), path, frozenset()) for path in self._base.iterdir() if path.is_dir()]
        while left and time.monotonic() < deadline:
            left = [group for group in left if not group.remove()]
            time.sleep(0.001)
        with suppress(OSError):
            self._base.rmdir()


def subtree(path: str) -> list[str]:
    """A cgroup and its descendants, children first."""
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
    """End a group and those beneath it at one stroke; before Linux 5.14 one process after another."""
    try:
        write(f"{path}/cgroup.kill", "1")
    except OSError:
        groups = subtree(path)
        for _ in range(100):  # Those that are killed may have had children since the list was read.
            pids = [int(pid) for group in groups for pid in read(f"{group}/cgroup.procs").split()]
            if not pids:
                return
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def writable_cgroup() -> Path | None:
    """The daemon's cgroup v2, if it may create children there."""
    if (mount := _mount()) is None:
        return None
    own = _own_group(mount)
    own = own.parent if own.name == LEAF else own
    return own if os.access(own, os.W_OK) else None


def delegated_controllers(own: Path | None) -> set[str]:
    if own is None or not _is_delegated(own):
        return set()
    return set(CONTROLLERS).intersection(read(f"{own}/cgroup.controllers").split())


def base_name(folder: Path) -> str:
    named = folder.stat()
    return f"raftos-{named.st_dev:x}-{named.st_ino:x}"


def open_cgroups(folder: Path) -> Cgroups | None:
    """The groups of the agent with this folder, without anybody an earlier keeper left there.

    None if cgroup v2 is missing or not ours to write.
    """
    mount, own = _mount(), writable_cgroup()
    if mount is None or own is None:
        return None
    base = own / base_name(folder)
    try:
        Cgroups(base, own, frozenset()).clean_up()
        base.mkdir(exist_ok=True)
        if not _may_enter(base):
            base.rmdir()
            return None
    except OSError:
        return None
    controllers = _enable(own, base)
    return Cgroups(base, _own_group(mount), controllers)


def _own_group(mount: Path) -> Path:
    """The group of this process; the line of version 2 begins with `0::` (cgroups(7))."""
    lines = read("/proc/self/cgroup").splitlines()
    return mount / next((line[3:] for line in lines if line.startswith("0::")), "").lstrip("/")


def _mount() -> Path | None:
    """The folder of cgroup v2: field 5 of its line in proc_pid_mountinfo(5); the type stands after a dash."""
    for line in read("/proc/self/mountinfo").splitlines():
        before, _, after = line.partition(" - ")
        if after.startswith("cgroup2 "):
            return Path(before.split()[4])
    return None


def _may_enter(group: Path) -> bool:
    """Whether a process of ours can be moved there, found out by one that does it."""
    child = os.fork()
    if child == 0:
        try:
            write(f"{group}/cgroup.procs", "0")
        except OSError:
            os._exit(1)
        os._exit(0)
    return os.waitpid(child, 0)[1] == 0


def _enable(own: Path, base: Path) -> frozenset[str]:
    """The controllers that limit our groups: those of our own group, if it was delegated."""
    if not (there := delegated_controllers(own)):
        return frozenset()
    wanted = " ".join(f"+{name}" for name in there)
    leaf = own / LEAF
    try:
        leaf.mkdir(exist_ok=True)
        base.mkdir(exist_ok=True)  # systemd removes empty cgroups when the unit stops.
        for pid in read(f"{own}/cgroup.procs").split():
            with suppress(ProcessLookupError):
                write(f"{leaf}/cgroup.procs", pid)
        write(f"{own}/cgroup.subtree_control", wanted)
        write(f"{base}/cgroup.subtree_control", wanted)
    except OSError:
        return frozenset()
    return frozenset(there)


def _is_delegated(group: Path) -> bool:
    """Whether it has the mark of what systemd leaves to others (`Delegate=yes`)."""
    for mark in ("user.delegate", "trusted.delegate"):
        with suppress(OSError):
            if os.getxattr(group, mark) == b"1":
                return True
    return False


# The tree of processes.


class Branch:
    """A command's processes without a group of the kernel: found by descent and by their mark."""

    def __init__(self, tree: Tree, mark: str) -> None:
        self._tree = tree
        self.mark = mark
        self.limits_memory = False
        self.first: int | None = None

    def entered(self) -> AbstractContextManager[None]:
        return nullcontext()

    def limit(self, limits: Limits) -> frozenset[str]:
        return frozenset()

    def container_parent(self) -> str:
        raise OSError(errno.ENOTSUP, "containers need a writable cgroup v2 hierarchy")

    def pids(self) -> list[int]:
        first = [] if self.first is None else [self.first]
        return procfs.with_descendants([*first, *self._tree.strays(self.mark)])

    def kill(self) -> None:
        # Parents go first. Those born meanwhile are orphans by then, and found in the next round.
        for _ in range(100):
            pids = [pid for pid in self.pids() if (found := procfs.seen(pid)) and found.state != "Z"]
            if not pids:
                return
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def cpu_s(self) -> float | None:
        return None

    def hit_memory_limit(self) -> bool:
        return False

    def remove(self) -> bool:
        self._tree.forget(self)
        return True


class Tree:
    kind = "tree"
    limits_memory = False

    def __init__(self) -> None:
        self.spared: set[int] = set()
        self._branches: dict[str, Branch] = {}
        self._marks: dict[int, str | None] = {}
        """Of the orphans seen so far."""

    def group(self, run: str, mark: str, limits: Limits) -> Group:
        branch = self._branches[mark] = Branch(self, mark)
        return branch

    def strays(self, mark: str) -> list[int]:
        """Orphans of one command; those without a mark of any are the last one's."""
        firsts = {branch.first for branch in self._branches.values()} | self.spared
        orphans = [pid for pid in procfs.children(os.getpid()) if pid not in firsts]
        self._marks = {pid: self._marks.get(pid) or self._mark_of(pid) for pid in orphans}
        wanted = {mark, None} if len(self._branches) == 1 else {mark}
        return [pid for pid, found in self._marks.items() if found in wanted]

    def _mark_of(self, pid: int) -> str | None:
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
        """Do nothing: only the record knows which processes were of an earlier keeper."""


def counters(file: str) -> dict[str, int]:
    """A file of lines like `usage_usec 1234`."""
    return {name: int(value) for name, value in (line.split() for line in read(file).splitlines())}
