"""`python -m raftos.agent.supervisor FOLDER KIND`: starts the supervisor and its watchdogs.

    last guard (a shell) --> guard --> supervisor --> commands

The guard only watches, so nothing can block it. If the supervisor dies, or misses a lease deadline because it
is stopped or its disk hangs, the guard kills it and all its descendants. The guard is a subreaper (prctl(2)),
so it inherits their orphans. The shell does the same if both die, as after `pkill -9 python`. So a command
outlives its lease only if all three and the daemon are killed, and then only until an agent starts again with
this directory.

    FOLDER/
        keeper.socket   the socket on which the supervisor listens
        guard.socket    the socket on which the guard receives lease renewals
        record          the commands that it started (`agent/supervisor/record.py`)
        lock            has the guard's pid; the next supervisor waits until all three have exited

These processes import only a little of the standard library, so they stay small and start quickly.
"""

from __future__ import annotations

import ctypes
import faulthandler
import fcntl
import os
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftos.agent.supervisor import procfs
from raftos.agent.supervisor.cgroup_v1 import V1Containment, writable_groups
from raftos.agent.supervisor.commands import lost
from raftos.agent.supervisor.containment import MARK, Cgroups, Containment, Tree, open_cgroups
from raftos.agent.supervisor.freezer import kill_stopped
from raftos.agent.supervisor.guard import GUARD_SOCKET, Deadlines, guard
from raftos.agent.supervisor.loop import Supervisor
from raftos.agent.supervisor.record import CommandRecord

PR_SET_CHILD_SUBREAPER = 36
SOCKET = "keeper.socket"
LOCK_RETRY_S = 0.005
LOCK_WITHIN_S = 10.0
"""How long a new supervisor waits for the previous one and its watchdogs to exit."""
LAST_GUARD = """
read -r _
for _ in 1 2 3; do
    level=$$: groups= stopped=
    while [ "$level" ]; do
        parents=$level level=
        for each in $parents; do
            pid=${each%:*} parent_group=${each#*:} stat=
            while read -r line; do stat=$line; done <"/proc/$pid/stat"
            [ "$stat" ] || continue
            set -- ${stat##*) }
            state=$1 group=$3
            [ "$state" = T ] && stopped="$stopped $group "
            [ "$group" = "${parent_group:-$group}" ] || groups="$group $groups"
            for file in /proc/$pid/task/*/children; do
                children=
                read -r children <"$file"
                for child in $children; do level="$level $child:$group"; done
            done
        done
    done 2>/dev/null
    for group in $groups; do
        case $stopped in *" $group "*) [ "$group" -gt 1 ] && kill -9 "-$group" ;; esac
    done
done
for _ in 1 2 3 4 5 6 7 8 9 10; do
    left=
    read -r left <"/proc/$$/task/$$/children"
    [ "$left" ] || exit 0
    kill -9 $left
    sleep 0.05
done
"""
"""The shell script of the outer watchdog ("last guard"). It waits until the inner watchdog and the supervisor
have exited, which closes its pipe, then kills their orphans. Stopped process groups go first, from the
deepest up, for the reason given in `kill_stopped`. It scans three times, because the pipe closes before the
orphans are reparented, and each of the two exits can hide them from one scan.
`teardown.py` recognizes the script by its first line.
"""


def main(folder: str, kind: str) -> int:
    """Fork the supervisor and its watchdogs; return once it listens. Raises OSError for a bad directory."""
    os.chdir(folder)  # A socket path is limited to 108 bytes, so use a relative one.
    lock = take_lock()
    if lock is None:
        return 1
    cgroups = open_cgroups(Path()) if kind == Cgroups.kind else None
    containment: Containment = cgroups or Tree()
    record = CommandRecord(Path("record"))
    clean_up(record)
    if kind == Cgroups.kind:
        v1_groups = writable_groups()
        if v1_groups:
            containment = V1Containment(containment, v1_groups, Path())
    for name in (SOCKET, GUARD_SOCKET):
        Path(name).unlink(missing_ok=True)
    inbox = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    inbox.bind(GUARD_SOCKET)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    listener.bind(SOCKET)
    listener.listen()
    # The agent waits for the parent to exit, and can then connect.
    if os.fork():
        return 0
    start_last_guard(lock)
    Path("lock").write_text(str(os.getpid()), encoding="ascii")
    deadlines = Deadlines()
    become_subreaper()
    supervisor_pid = os.fork()
    if supervisor_pid:
        listener.close()
        guard(supervisor_pid, deadlines, inbox)
        containment.clean_up()
    else:
        inbox.close()
        become_subreaper()
        Supervisor(listener, record, containment, deadlines.publish).run()
    return 0


def start_last_guard(lock: int) -> None:
    """Become the outer watchdog, a shell that holds the lock until it exits; only a forked child returns."""
    become_subreaper()
    # The guard and the supervisor keep the write end open, so the shell reads EOF once both have exited.
    read_end, _write_end = os.pipe()
    if os.fork():
        os.set_inheritable(lock, True)
        os.dup2(read_end, 0)
        os.execv("/bin/sh", ["sh", "-c", LAST_GUARD])  # noqa: S606 - the outer watchdog is a shell script
    os.close(read_end)


def become_subreaper() -> None:
    """Make this process inherit its orphaned descendants."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)


def take_lock() -> int | None:
    """Lock the directory once the previous supervisor and its watchdogs have exited; None on timeout."""
    lock = os.open("lock", os.O_CREAT | os.O_RDWR, 0o600)
    deadline = time.monotonic() + LOCK_WITHIN_S
    while time.monotonic() < deadline:
        with suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return lock
        time.sleep(LOCK_RETRY_S)
    return None


def clean_up(record: CommandRecord) -> None:
    """Kill the commands that a previous supervisor left running, and record them as lost.

    So is a command whose exit was not reported before a reboot, as the shutdown may have caused that exit.
    """
    unfinished = [entry for entry in record.entries.values() if "end" not in entry]
    boot = procfs.boot_id()
    ungrouped = [entry for entry in unfinished if entry["boot"] == boot and entry["kind"] == Tree.kind]
    # The lock is ours, so a guard that still runs belongs to the directory that this one was copied from.
    guard_pid = procfs.read("lock")
    is_copy = "\0raftos.agent.supervisor\0" in procfs.read(f"/proc/{guard_pid}/cmdline")
    if ungrouped and not is_copy:
        _kill_processes_of(ungrouped)
    now_ms = time.time_ns() // 1_000_000
    for entry in unfinished:
        record.append_best_effort({"run": entry["run"], "end": lost(now_ms)})
    for entry in list(record.entries.values()):
        if entry.get("boot", boot) != boot and entry["end"]["reason"] == "exited":
            record.append_best_effort({"run": entry["run"], "end": {**entry["end"], "reason": "lost"}})


def _kill_processes_of(entries: list[dict[str, Any]]) -> None:
    """Kill the processes of recorded commands that have no cgroup."""
    survivors = [
        process
        for process in procfs.all_processes()
        if any(belongs_to_command(process, entry) for entry in entries)
    ]
    kill_stopped(procfs.with_descendants(process.pid for process in survivors))
    for process in survivors:
        procfs.kill_exact(process.pid, process.started_ticks)


def belongs_to_command(process: procfs.ProcessStat, entry: dict[str, Any]) -> bool:
    """Whether a process is a recorded command's main process, or has its marker environment variable."""
    if process.pid == entry.get("pid") and process.started_ticks == entry.get("ticks"):
        return True
    if not procfs.belongs_to(process.pid, entry["uid"]):
        return False
    return procfs.has_in_environment(process.pid, f"{MARK}={entry['mark']}".encode())


if __name__ == "__main__":
    faulthandler.enable()
    sys.exit(main(sys.argv[1], sys.argv[2]))
