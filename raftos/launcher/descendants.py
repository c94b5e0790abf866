"""The launcher's descendants, as `/proc` shows them. They have its uid, so it may inspect their files."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

PR_SET_CHILD_SUBREAPER = 36
FREEZE_S = 0.5
"""A process that waits for a disk stops only when that call returns."""


class Descendant(NamedTuple):
    pid: int
    parent: int
    group: int
    is_running: bool


def adopt_orphans() -> None:
    """Become the parent of descendants that lose theirs, and so learn when and how they exit."""
    with suppress(ImportError):  # Python can be built without ctypes.
        import ctypes

        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))


def find() -> list[Descendant]:
    """Parents come before their children."""
    children: dict[int, list[Descendant]] = {}
    for folder in Path("/proc").iterdir():
        with suppress(OSError, ValueError):  # It has exited, or is no process.
            pid = int(folder.name)
            state, parent, group = (folder / "stat").read_bytes().rpartition(b")")[2].split()[:3]
            process = Descendant(pid, int(parent), int(group), state not in b"TtZ")
            children.setdefault(process.parent, []).append(process)
    found = children.pop(os.getpid(), [])
    for each in found:
        found += children.pop(each.pid, [])
    return found


def send(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


@contextmanager
def frozen() -> Iterator[list[Descendant]]:
    """Stop all descendants during the block, so that none forks or opens a file."""
    deadline = time.monotonic() + FREEZE_S
    found = find()
    while (running := [each.pid for each in found if each.is_running]) and time.monotonic() < deadline:
        send(running, signal.SIGSTOP)
        time.sleep(0.005)
        found = find()
    try:
        yield found
    finally:
        # Children first, or a shell with job control would take them for suspended.
        send((each.pid for each in reversed(found)), signal.SIGCONT)


def dies_of(pid: int, number: int) -> bool:
    """Whether a process neither catches, ignores nor blocks a signal."""
    with suppress(OSError):
        fields = _fields(Path(f"/proc/{pid}/status"))
        return not any(int(fields[mask], 16) >> (number - 1) & 1 for mask in ("SigCgt", "SigIgn", "SigBlk"))
    return False


def files_being_written(pids: Iterable[int], directory: Path) -> set[str]:
    """The files below `directory` that these processes have open for writing. Appending harms nothing."""
    root = directory.resolve()
    found = set()
    for pid in pids:
        with suppress(OSError):
            for link in Path(f"/proc/{pid}/fd").iterdir():
                with suppress(OSError, ValueError):  # It was closed, or is elsewhere.
                    name = str(link.readlink().relative_to(root))
                    flags = int(_fields(Path(f"/proc/{pid}/fdinfo/{link.name}"))["flags"], 8)
                    if flags & os.O_ACCMODE != os.O_RDONLY and not flags & os.O_APPEND:
                        found.add(name)
    return found


def logs_of(process: Descendant, directory: Path) -> set[str]:
    """The open files that are taken for logs: its stderr, those of `tee`, and those that a fork inherited."""
    root = directory.resolve()
    found = set()
    with suppress(OSError, ValueError):
        program = Path(f"/proc/{process.pid}/exe").readlink()
        if program.name == "tee":
            found = files_being_written([process.pid], root)
        elif program == Path(f"/proc/{process.parent}/exe").readlink():
            found = files_being_written([process.parent], root)
        found.add(str(Path(f"/proc/{process.pid}/fd/2").readlink().relative_to(root)))
    return found


def _fields(file: Path) -> dict[str, str]:
    parts = (line.partition(":") for line in file.read_text(errors="replace").splitlines())
    return {name: value for name, _, value in parts}
