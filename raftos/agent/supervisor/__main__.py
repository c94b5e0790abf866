"""`python -m raftos.agent.supervisor FOLDER KIND`: starts the supervisor and its watchdogs.

    last guard (a shell) --> guard --> keeper --> commands

The guard does nothing but watch, so nothing can hold it up. If the keeper dies, or has not killed in time
what it had to (it was stopped, its disk hangs), the guard ends it and all that descends from it: orphans
come to the nearest ancestor that asked for them (prctl(2), SUBREAPER), which is the guard then. The shell
does the same when neither of them is left, as after `pkill -9 python`. So a command outlives its lease only
if all three are killed with the daemon, and then until an agent with this folder starts again.

    FOLDER/
        keeper.socket   where the agent finds the keeper
        record          what it started (`agent/supervisor/record.py`)
        lock            held by both, with the guard's pid; the next keeper waits until both have ended

Only the standard library is used, and little of it: both stay small, and start in a moment.
"""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
import signal
import socket
import struct
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftos.agent.supervisor import procfs
from raftos.agent.supervisor.cgroup_v1 import V1Containment, writable_groups
from raftos.agent.supervisor.commands import lost
from raftos.agent.supervisor.containment import MARK, Cgroups, Containment, Tree, open_cgroups
from raftos.agent.supervisor.loop import Supervisor
from raftos.agent.supervisor.record import Record
from raftos.agent.supervisor.run import boot_s

PR_SET_CHILD_SUBREAPER = 36
SOCKET = "keeper.socket"
WATCH_S = 0.05
IDLE_S = 0.5
LOCK_WITHIN_S = 10.0
_DUE = struct.Struct("d")
LAST_GUARD = """
read -r _
for _ in 1 2 3 4 5 6 7 8 9 10; do
    left=
    read -r left <"/proc/$$/task/$$/children"
    [ "$left" ] || exit 0
    kill -9 $left
    sleep 0.05
done
"""
"""Waits for the end of the pipe that guard and keeper hold open; then ends what they left."""


def main(folder: str, kind: str) -> int:
    """Return once the agent can connect; the others go on. Raises OSError for a wrong folder."""
    os.chdir(folder)  # The path of a socket may have 108 bytes, so it is a relative one.
    lock = take_lock()
    if lock is None:
        return 1
    containment: Containment = (open_cgroups(Path()) if kind == Cgroups.kind else None) or Tree()
    record = Record(Path("record"))
    clean_up(record)
    if kind == Cgroups.kind and (own := writable_groups()):
        containment = V1Containment(containment, own, Path())
    Path(SOCKET).unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    listener.bind(SOCKET)
    listener.listen()
    if os.fork():
        return 0
    stand_behind(lock)
    Path("lock").write_text(str(os.getpid()), encoding="ascii")
    shared = mmap.mmap(-1, mmap.PAGESIZE)
    become_heir()
    if keeper := os.fork():
        listener.close()
        guard(keeper, shared)
        containment.clean_up()
    else:
        become_heir()
        Supervisor(listener, record, containment, lambda due_s: _DUE.pack_into(shared, 0, due_s)).run()
    return 0


def stand_behind(lock: int) -> None:
    """Become the last guard, and go on in a child. The next keeper waits until it has done its work."""
    become_heir()
    ended, _alive = os.pipe()
    if os.fork():
        os.set_inheritable(lock, True)
        os.dup2(ended, 0)
        os.execv("/bin/sh", ["sh", "-c", LAST_GUARD])  # noqa: S606 - it is the shell
    os.close(ended)


def become_heir() -> None:
    """Have orphans among the descendants come to this process."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)


def take_lock() -> int | None:
    """Wait for an earlier keeper and its guard to end: the lock is theirs until both have."""
    lock = os.open("lock", os.O_CREAT | os.O_RDWR, 0o600)
    deadline = time.monotonic() + LOCK_WITHIN_S
    while time.monotonic() < deadline:
        with suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return lock
        time.sleep(WATCH_S / 10)
    return None


def guard(keeper: int, shared: mmap.mmap) -> None:
    """Wait for the keeper's end; bring it about if it is late. Nothing that descends from it is left."""
    signal.signal(signal.SIGTERM, lambda *_: os.kill(keeper, signal.SIGTERM))
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD})
    while os.waitpid(keeper, os.WNOHANG)[0] == 0:
        [due_s] = _DUE.unpack_from(shared)
        if due_s and boot_s() > due_s:
            break
        signal.sigtimedwait({signal.SIGCHLD}, WATCH_S if due_s else IDLE_S)
    with suppress(ChildProcessError):
        while True:
            # Parents first: the keeper would report what happens now, a shell go on with its next command.
            for pid in procfs.with_descendants(procfs.children(os.getpid())):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            os.waitpid(-1, 0)


def clean_up(record: Record) -> None:
    """End what an earlier keeper left running, and note that it was lost."""
    left = [known for known in record.known.values() if "end" not in known]
    boot = procfs.boot_id()
    ungrouped = [known for known in left if known["boot"] == boot and known["kind"] == Tree.kind]
    for process in procfs.everybody() if ungrouped else ():
        if any(is_of(process, known) for known in ungrouped):
            procfs.end_exactly(process.pid, process.started_ticks)
    now_ms = time.time_ns() // 1_000_000
    for known in left:
        record.remember({"run": known["run"], "end": lost(now_ms)})


def is_of(process: procfs.Seen, known: dict[str, Any]) -> bool:
    """Whether it is the first process of a command on record, or has that one's mark."""
    return (process.pid, process.started_ticks) == (known.get("pid"), known.get("ticks")) or (
        procfs.belongs_to(process.pid, known["uid"])
        and procfs.has_in_environment(process.pid, f"{MARK}={known['mark']}".encode())
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2]))
