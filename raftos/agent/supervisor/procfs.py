"""Reads process information from /proc. An exited process yields no result.

The kernel reuses pids, so a process is identified by its pid and its start time in ticks since boot.
`kill_exact` checks both before it sends a signal.
"""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

_OCTAL = re.compile(r"\\([0-7]{3})")
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class ProcessStat(NamedTuple):
    """A snapshot of one process from /proc/PID/stat."""

    pid: int
    state: str
    started_ticks: int
    parent: int
    group: int


@cache
def boot_id() -> str:
    """Return the id of the current boot. Process start times are comparable only within one boot."""
    return read("/proc/sys/kernel/random/boot_id").strip()


def read_stat(pid: int) -> ProcessStat | None:
    """Read a process's state, parent, group and start time: fields 3 to 5 and 22 of proc_pid_stat(5).

    Fields are counted from after the process name, which may contain any character.
    """
    fields = read(f"/proc/{pid}/stat").rpartition(")")[2].split()
    if not fields:
        return None
    return ProcessStat(
        pid, fields[0], started_ticks=int(fields[19]), parent=int(fields[1]), group=int(fields[2])
    )


def all_processes() -> Iterator[ProcessStat]:
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        process = read_stat(int(entry.name))
        if process is not None:
            yield process


def children(pid: int) -> list[int]:
    """Return the pids of a process's children, including zombies."""
    pids: list[int] = []
    with suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            pids += map(int, read(f"{thread}/children").split())
    return pids


def with_descendants(pids: Iterable[int]) -> list[int]:
    """Return these processes, their children, and so on; each parent before its children."""
    tree = list(pids)
    for pid in tree:  # The loop also visits the children that it appends.
        tree += children(pid)
    return tree


def private_bytes(pid: int) -> int:
    """Return the resident memory of a process, without shared pages, which would be counted many times."""
    fields = read(f"/proc/{pid}/statm").split()
    if not fields:
        return 0
    resident_pages = int(fields[1])
    shared_pages = int(fields[2])
    return (resident_pages - shared_pages) * PAGE_BYTES


def has_in_environment(pid: int, entry: bytes) -> bool:
    """Whether the process was started with this `NAME=value`; False if its environment is unreadable."""
    try:
        return entry in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return False


def belongs_to(pid: int, user: int) -> bool:
    """Return whether a process runs with the uid `user`."""
    try:
        return Path(f"/proc/{pid}").stat().st_uid == user
    except OSError:
        return False


def kill_exact(pid: int, started_ticks: int) -> None:
    """Kill the process with this pid and start time, unless the pid has been reused."""
    with suppress(OSError), ExitStack() as stack:
        kill = partial(os.kill, pid)
        # A pidfd refers to one process, so the pid cannot be reused between check and signal. Some Python
        # builds, kernels and seccomp profiles have none, and the process must be killed there too.
        with suppress(AttributeError, OSError):
            handle = os.pidfd_open(pid)
            stack.callback(os.close, handle)
            kill = partial(signal.pidfd_send_signal, handle)
        process = read_stat(pid)
        if process is not None and process.started_ticks == started_ticks:
            kill(signal.SIGKILL)


def read(path: str) -> str:
    """Read a small kernel file; empty on error. Uses raw descriptors, as each command needs several reads."""
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except OSError:
        return ""
    try:
        content = b""
        while page := os.read(descriptor, PAGE_BYTES):
            content += page
        return content.decode(errors="replace")
    except OSError:
        return ""
    finally:
        os.close(descriptor)


def write(path: str, text: str) -> None:
    """Write a kernel file in one system call, as the kernel requires. Raises OSError."""
    descriptor = os.open(path, os.O_WRONLY)
    try:
        os.write(descriptor, text.encode())
    finally:
        os.close(descriptor)


def cgroups(process: Path, controller: str) -> Iterator[Path]:
    """Yield the directories of a process's cgroup and of its visible ancestors; see proc_pid_mountinfo(5)."""
    paths: dict[str, Path] = {}
    for line in read(f"{process}/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            paths["cgroup2"] = Path(path)
        elif controller in controllers.split(","):
            paths["cgroup"] = Path(path)
    for line in read(f"{process}/mountinfo").splitlines():
        mount_fields, _, filesystem_fields = line.partition(" - ")
        kind = filesystem_fields.partition(" ")[0]
        if kind not in paths or (
            kind == "cgroup" and controller not in filesystem_fields.split()[-1].split(",")
        ):
            continue
        # A container may mount only its own part of the hierarchy.
        root, mount = map(_unescape, mount_fields.split()[3:5])
        relative = paths[kind].relative_to(root) if paths[kind].is_relative_to(root) else Path()
        yield from (mount / group for group in (relative, *relative.parents))


def _unescape(path: str) -> str:
    """Decode the octal escapes with which mountinfo writes characters such as a space."""
    return _OCTAL.sub(lambda code: chr(int(code[1], 8)), path)
