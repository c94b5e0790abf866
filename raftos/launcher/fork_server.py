"""Forks the launchers of jobs, so that Python starts and imports them only once.

The server runs as the supervisor's user, and never reads anything about a task. Its stdin is a socket from
the supervisor (`agent/supervisor/forks.py`), and it exits when that closes or stays idle.

    server      READY                   it has imported the launcher
    supervisor  one byte and a socket   the channel for one launcher
    child       its pid, on the channel it leads a session
    server      READY                   it has closed the channel, and the child's parent is the supervisor
    supervisor  the order and stdio, on the channel, once the child is in the task's cgroups

An order is NUL-separated: uid, gid, groups, open files, directory, the number of words that start Python, the
number of all words, the words, and the variables. A supervisor outlives upgrades, so another format needs
another field than `Order.fork_server`.
"""

from __future__ import annotations

import ctypes
import gc
import os
import resource
import select
import socket
import struct
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

from raftos.launcher import layout
from raftos.launcher import main as launcher

READY = b"r"
IDLE_S = 30.0
"""Long enough for the next step of a flow. After that, one more start of Python hardly matters."""
MAX_ORDER_BYTES = 64 * 1024
PR_SET_DUMPABLE = 4
PR_SET_MM = 35
PR_SET_MM_MAP = 14
_NO_NEW_EXECUTABLE = 2**32 - 1

_libc = ctypes.CDLL(None, use_errno=True)
_libc.prctl.argtypes = [ctypes.c_int, *[ctypes.c_ulong] * 4]
_libc.sbrk.argtypes = [ctypes.c_long]
_libc.sbrk.restype = ctypes.c_ulong


class ProcessTitle:
    """Sets what `/proc/PID/cmdline` and `environ` show, by which operators and `teardown.py` find a task."""

    def __init__(self) -> None:
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
        # By their numbers in proc_pid_stat(5), where the third field follows the name.
        self._segments = [int(fields[number - 3]) for number in (26, 27, 45, 46, 47)]
        self._stack = int(fields[28 - 3])
        self._text = ctypes.create_string_buffer(0)

    def set(self, words: list[bytes], variables: list[bytes]) -> None:
        """Raises OSError if the kernel lacks PR_SET_MM_MAP(2const), which needs no privilege."""
        command = b"".join(each + b"\0" for each in words)
        environment = b"".join(each + b"\0" for each in variables)
        self._text = ctypes.create_string_buffer(command + environment)
        start = ctypes.addressof(self._text)
        middle = start + len(command)
        ranges = (start, middle, middle, middle + len(environment))
        addresses = (*self._segments, _libc.sbrk(0), self._stack, *ranges)
        memory_map = ctypes.create_string_buffer(struct.pack("=12Q2I", *addresses, 0, 0, _NO_NEW_EXECUTABLE))
        if _libc.prctl(PR_SET_MM, PR_SET_MM_MAP, ctypes.addressof(memory_map), len(memory_map) - 1, 0):
            raise OSError(ctypes.get_errno(), "the kernel cannot set a process's command line")


def main() -> int:
    title = ProcessTitle()
    try:
        title.set([*map(os.fsencode, sys.orig_argv)], [b"=".join(each) for each in os.environb.items()])
    except OSError:  # The supervisor then starts Python for each job.
        return 1
    _warm_up()
    channel = _serve()
    if channel is None:
        return 0
    try:
        has_order = _take_order(channel, title)
    except OSError as error:
        sys.stderr.write(f"{layout.PROGRAM}: cannot start: {error}\n")
        return layout.FAILED
    code = launcher.main() if has_order else 0
    _wait_for_threads()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError):
            stream.flush()
    os._exit(code)  # Python's finalization would copy most of the pages that it shares with the server.


def _wait_for_threads() -> None:
    """As Python does at its exit. One thread syncs the libraries that the job has installed."""
    for thread in threading.enumerate():
        if not (thread.daemon or thread is threading.current_thread()):
            thread.join()


def _warm_up() -> None:
    """Do once what every launcher would otherwise do on first use."""
    "localhost".encode("idna")
    gc.freeze()  # A collection in a child would copy every page with an object.


def _serve() -> socket.socket | None:
    """Fork a child for each request. Returns the channel in a child, and None when the server must exit."""
    control = socket.socket(fileno=os.dup(0))
    with control, suppress(ConnectionError):
        while True:
            control.send(READY)
            if not select.select([control], [], [], IDLE_S)[0]:
                break
            _, descriptors, _, _ = socket.recv_fds(control, 1, 1)
            if not descriptors:
                break
            if _fork_orphan():
                return socket.socket(fileno=descriptors[0])
            os.close(descriptors[0])
    return None


def _fork_orphan() -> bool:
    """Fork twice, so that the supervisor, a subreaper, inherits the child. Returns True in that child."""
    parent = os.fork()
    if parent:
        os.waitpid(parent, 0)
        return False
    with suppress(OSError):  # The supervisor sees the channel close.
        if os.fork() == 0:
            return True
    os._exit(0)


def _take_order(channel: socket.socket, title: ProcessTitle) -> bool:
    """Give this child the state of a newly started launcher. Returns False if no order comes."""
    os.setsid()
    with channel:
        try:
            channel.send(str(os.getpid()).encode())
            order, streams, _, _ = socket.recv_fds(channel, MAX_ORDER_BYTES, 3)
        except ConnectionError:
            return False
    if not order:
        return False
    for number in range(3):  # This also closes the server's socket.
        os.dup2(streams[number], number)
        os.close(streams[number])
    uid, gid, groups, open_files, directory, own_count, count, *rest = order.split(b"\0")
    words = rest[: int(count)]
    variables = rest[int(count) :]
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(int(open_files), hard_limit), hard_limit))
    os.chdir(directory)
    if int(uid) != os.geteuid():
        os.setgroups([*map(int, groups.split())])
        os.setgid(int(gid))
        os.setuid(int(uid))
        _libc.prctl(PR_SET_DUMPABLE, 1, 0, 0, 0)  # As after an exec: its user owns its files in /proc.
    title.set(words, variables)
    sys.argv[1:] = map(os.fsdecode, words[int(own_count) :])
    _set_environment(variables)
    return True


def _set_environment(variables: list[bytes]) -> None:
    coerced_locale = os.environ.get("LC_CTYPE")  # Python sets this when it starts in the C locale.
    os.environb.clear()
    for variable in variables:
        name, _, value = variable.partition(b"=")
        os.environb[name] = value
    if coerced_locale:
        os.environ["LC_CTYPE"] = coerced_locale
    time.tzset()
