"""Gets the launchers of jobs from a fork server, which spares each of them the start of Python.

The supervisor cannot fork them itself, because its memory has the secrets of other tasks. The server starts
from a new Python with no task's variables, and only a child reads an order. `launcher/fork_server.py` has the
protocol. Whenever no child is available, the caller starts the job's command as it does any other.
"""

from __future__ import annotations

import os
import select
import socket
import stat
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from raftos.agent.supervisor.containment import Group
from raftos.agent.supervisor.run import Order, boot_s
from raftos.agent.supervisor.spawn import FILES, UMASK, User, environment, set_oom_score, user
from raftos.agent.supervisor.weights import lower_session

FORK_S = 0.05
"""How long the supervisor waits for a child. It enforces no lease meanwhile, so this is below `LATE_S`."""
RESTART_S = 60.0
"""The pause after a server that never became ready, so that a kernel without support costs little."""
MAX_ORDER_BYTES = 64 * 1024
"""As in `launcher/fork_server.py`. It is below every limit of execve(2), so those apply as usual."""
STARTUP_VARIABLES = ("LANG", "LC_", "LOCPATH", "LD_PRELOAD", "LD_AUDIT", "NSS_WRAPPER_", "OPENSSL_")
"""Prefixes of the variables that change how the launcher works, but only when Python starts."""


class Child:
    """A child of the supervisor that waits for its order, and exits if the channel closes first."""

    def __init__(self, pid: int, channel: socket.socket, order: bytes) -> None:
        self._pid = pid
        self._channel = channel
        self._order = order

    def launch(self, group: Group, streams: Sequence[int]) -> int | None:
        """Make it the command's main process, and return its pid; None if that fails."""
        try:
            set_oom_score(self._pid)
            lower_session(self._pid)
            group.adopt(self._pid)
            socket.send_fds(self._channel, [self._order], streams)
        except OSError:
            return None
        return self._pid

    def close(self) -> None:
        self._channel.close()


class ForkServer:
    """The supervisor's one fork server. `spared` gets its pid, which belongs to no command."""

    def __init__(self, spared: set[int]) -> None:
        self._spared = spared
        self._command: list[str] | None = None
        self._control: socket.socket | None = None
        self._is_ready = False
        self._has_worked = False
        self._restart_s = 0.0

    def fork(self, order: Order, account: User, variables: dict[str, str]) -> Child | None:
        """Return a child for this order, with its whole environment; None if it must be started afresh."""
        command = order.fork_server
        if command is None or not _may_fork(order, command, account):
            return None
        encoded = _encode(order, len(command), account, variables)
        if encoded is None:
            return None
        try:
            if command != self._command:  # The launcher was upgraded.
                self.close()
            if self._control is None:
                self._start(command)
            elif self._await_ready(self._control, 0.0):
                return self._request_child(self._control, encoded)
        except OSError:  # The server was idle and has exited, or was killed.
            self.close()
            self._restart_s = 0.0 if self._has_worked else boot_s() + RESTART_S
            with suppress(OSError):
                self._start(command)
        return None

    def close(self) -> None:
        """Let the server exit. Its children are not affected."""
        if self._control is not None:
            self._control.close()
            self._control = None

    def _start(self, command: list[str]) -> None:
        """Start a server without waiting for it. Raises OSError."""
        if boot_s() < self._restart_s:
            return
        self._command = command
        self._is_ready = False
        self._has_worked = False
        self._control, theirs = _socket_pair()
        with theirs:
            process = subprocess.Popen(
                command, env=environment(user(None), {}), cwd="/", stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL, start_new_session=True, umask=UMASK,
            )  # fmt: skip
        process.returncode = 0  # The supervisor reaps all its children itself.
        self._spared.add(process.pid)

    def _await_ready(self, control: socket.socket, deadline_s: float) -> bool:
        """Return whether the server takes requests by that time. Raises OSError if it has exited."""
        if not self._is_ready and _receive(control, deadline_s):
            self._is_ready = True
            self._has_worked = True
        return self._is_ready

    def _request_child(self, control: socket.socket, order: bytes) -> Child | None:
        """Return a new child; None if it is late. Raises OSError."""
        deadline_s = boot_s() + FORK_S
        channel, theirs = _socket_pair()
        with ExitStack() as on_failure:
            on_failure.enter_context(channel)
            with theirs:
                socket.send_fds(control, [b"f"], [theirs.fileno()])
            self._is_ready = False
            pid = _receive(channel, deadline_s) if self._await_ready(control, deadline_s) else None
            if pid is None:
                return None
            # This raises unless it is the supervisor's child, whose pid cannot be reused before it is reaped.
            os.waitid(os.P_PID, int(pid), os.WEXITED | os.WNOHANG | os.WNOWAIT)
            on_failure.pop_all()
        return Child(int(pid), channel, order)


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return the supervisor's end, which never blocks, and the other. No third process can connect."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    ours.setblocking(False)
    return ours, theirs


def _receive(connection: socket.socket, deadline_s: float) -> bytes | None:
    """Return the next short message; None at the deadline. Raises OSError if the connection has closed."""
    poller = select.poll()
    poller.register(connection, select.POLLIN)
    if not poller.poll(max(0.0, deadline_s - boot_s()) * 1000):
        return None
    message = connection.recv(32)
    if not message:
        raise ConnectionResetError
    return message


def _may_fork(order: Order, command: list[str], account: User) -> bool:
    """Whether a child of the server would behave as a new launcher, and no user gains a privilege."""
    if order.folder is not None or order.container_env is not None:
        return False
    own = [name for name in order.environment if name.startswith(STARTUP_VARIABLES)]
    if own and any(order.environment[name] != environment(account, {}).get(name) for name in own):
        return False
    if account.uid == os.geteuid():
        return True
    # Root would run what otherwise only the task's user runs, so it must be root's own Python and archive.
    interpreters = (sys.executable, os.path.realpath(sys.executable))
    is_own_python = os.path.dirname(command[0]) in map(os.path.dirname, interpreters)
    return os.geteuid() == 0 and is_own_python and _only_root_can_replace(Path(command[-1]))


def _only_root_can_replace(file: Path) -> bool:
    try:
        resolved = file.resolve()
        statuses = [each.lstat() for each in {file, *file.parents, resolved, *resolved.parents}]
    except OSError:
        return False
    for status in statuses:
        is_shared = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not stat.S_ISLNK(status.st_mode)
        if status.st_uid != 0 or (is_shared and not status.st_mode & stat.S_ISVTX):
            return False
    return True


def _encode(order: Order, own_words: int, account: User, variables: dict[str, str]) -> bytes | None:
    """Return the message for a child; None if it is too large, or if execve(2) would not accept it."""
    fields = [
        str(account.uid), str(account.gid), " ".join(map(str, account.groups)),
        str(order.open_files or FILES), order.working_directory, str(own_words), str(len(order.argv)),
        *order.argv, *map("=".join, variables.items()),
    ]  # fmt: skip
    try:
        encoded = os.fsencode("\0".join(fields))
    except ValueError:
        return None
    has_valid_names = all(name and "=" not in name for name in variables)
    is_valid = has_valid_names and encoded.count(0) == len(fields) - 1
    return encoded if is_valid and len(encoded) <= MAX_ORDER_BYTES else None
