"""Spawns a command with its user, limits, directory and environment.

The supervisor joins the command's cgroup while spawning, so the command and even its earliest children start
inside it. No Python code runs between fork and exec, which makes a start several times cheaper, and lets
`subprocess` use vfork(2) unless the user changes.
"""

from __future__ import annotations

import errno
import os
import pwd
import resource
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import lru_cache, partial
from typing import NamedTuple

from raftos.agent.supervisor import diagnosis
from raftos.agent.supervisor.containment import Group
from raftos.agent.supervisor.procfs import read, write
from raftos.agent.supervisor.weights import lower_session

NOT_FOUND = 127
"""A shell's exit code for a command that does not exist."""
NOT_EXECUTABLE = 126
"""A shell's exit code for a command that exists but cannot be run."""
UMASK = 0o022
FILES = 1_024
"""The default open-file limit of commands. The daemon's is higher, but some programs scan every
descriptor.
"""
RESERVED_DESCRIPTORS = 8
NODE_FAULTS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN})
"""Errors that mean the node ran out of a resource, whatever the command is."""
OOM_MARGIN = 500
"""Added to the daemon's OOM score adjustment, so that the kernel kills a command first."""
MAX_OOM_SCORE = 1_000
OWN_OOM_SCORE = "/proc/self/oom_score_adj"
SHELL_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class CannotRun(Exception):
    """The command could not start through its own fault. `exit_code` is what a shell would return."""

    def __init__(self, exit_code: int | None, message: str) -> None:
        super().__init__(message)
        self.exit_code = exit_code


class DescriptorReserve:
    """Placeholder file descriptors that keep low descriptor numbers available for spawning a command.

    `launch` lowers the open-file limit to `FILES` for the child to inherit, and can then only open numbers
    below it. Without a reserve, a few hundred running commands would occupy all of those.
    """

    def __init__(self, placeholder: int) -> None:
        self._placeholder = placeholder
        self._held = self._acquire()

    def _acquire(self) -> list[int]:
        return [os.dup(self._placeholder) for _ in range(RESERVED_DESCRIPTORS)]

    @contextmanager
    def released(self) -> Iterator[None]:
        """Close the placeholders for the block, so that a spawn can use their numbers."""
        while self._held:
            os.close(self._held.pop())
        try:
            yield
        finally:
            self._held = self._acquire()


class User(NamedTuple):
    name: str
    uid: int
    gid: int
    groups: list[int]
    home: str


@lru_cache(maxsize=64)
def user(name: str | None) -> User:
    """Look up a system user, by default the supervisor's own. Raises OSError."""
    if name is not None:
        try:
            entry = pwd.getpwnam(name)
        except KeyError:
            raise OSError(errno.EINVAL, f"there is no user {name!r} on this machine") from None
        groups = os.getgrouplist(entry.pw_name, entry.pw_gid)
        return User(entry.pw_name, entry.pw_uid, entry.pw_gid, groups, entry.pw_dir)
    uid = os.geteuid()
    gid = os.getegid()
    try:
        entry = pwd.getpwuid(uid)
    except KeyError:  # A container may run with a uid that has no passwd entry.
        return User(str(uid), uid, gid, os.getgroups(), "/")
    return User(entry.pw_name, uid, gid, os.getgroups(), entry.pw_dir)


def environment(account: User, variables: dict[str, str]) -> dict[str, str]:
    """Return a command's environment.

    It has `variables`, plus the user's identity and the daemon's PATH, locale and TZ.
    """
    inherited = {name: os.environ[name] for name in ("PATH", "LANG", "LC_ALL", "TZ") if name in os.environ}
    return {
        "PATH": SHELL_PATH, "LANG": "C.UTF-8", **inherited,
        "HOME": account.home, "USER": account.name, "LOGNAME": account.name, **variables,
    }  # fmt: skip


@contextmanager
def acting_as(account: User) -> Iterator[None]:
    """Access files with a user's permissions. Raises OSError."""
    if account.uid == os.geteuid():
        yield
        return
    groups = os.getgroups()
    try:
        os.setgroups(account.groups)
        os.setegid(account.gid)
        os.seteuid(account.uid)
        yield
    finally:
        os.seteuid(os.getuid())
        os.setegid(os.getgid())
        os.setgroups(groups)


@contextmanager
def entered(folder: str, account: User) -> Iterator[None]:
    """Change into a directory temporarily, with the user's permissions. Raises OSError.

    `subprocess` changes directory before it changes user. As root, it would reach world-readable directories
    beneath ones that the user may not traverse.
    """
    previous = os.open(".", os.O_PATH | os.O_DIRECTORY)
    try:
        with acting_as(account):
            os.chdir(folder)
        yield
    finally:
        os.fchdir(previous)
        os.close(previous)


def launch(
    argv: list[str],
    environment: dict[str, str],
    folder: str,
    group: Group,
    streams: Sequence[int],
    account: User,
    *,
    is_scratch: bool = False,
    open_files: int | None = None,
) -> int:
    """Start a command in a session of its own, and return its pid. Raises CannotRun, OSError.

    `is_scratch` means that the supervisor created the directory, so the user's access to it needs no check.
    """
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    stdin, stdout, stderr = streams
    changes_user = account.uid != os.geteuid()
    checks_access = changes_user and not is_scratch
    in_directory = entered(folder, account) if checks_access else nullcontext()
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(open_files or FILES, hard_limit), hard_limit))
    try:
        with in_directory, group.entered(), _raised_oom_score():
            spawn = partial(
                subprocess.Popen, argv, env=environment, cwd=None if checks_access else folder,
                stdin=stdin, stdout=stdout, stderr=stderr,
                start_new_session=True, umask=UMASK,
                close_fds=False,  # The supervisor's other descriptors are close-on-exec.
                user=account.uid if changes_user else None,
                group=account.gid if changes_user else None,
                extra_groups=account.groups if changes_user else None,
            )  # fmt: skip
            try:
                process = spawn(executable=_first_in_path(argv[0], environment["PATH"]))
            # The first match may not be executable by the user, so let `subprocess` search all of PATH.
            except OSError:
                process = spawn()
    except (OSError, ValueError) as error:
        raise _classify_error(error, argv[0], folder, environment["PATH"], account) from error
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft_limit, hard_limit))
    # Keep `Popen` from waiting for the child, because the supervisor reaps all its children itself.
    process.returncode = 0
    lower_session(process.pid)
    return process.pid


def launch_within(
    argv: list[str],
    environment: dict[str, str],
    folder: str,
    group: Group,
    streams: Sequence[int],
    account: User,
) -> int:
    """Start a command in a cgroup whose limits are in force, and return its pid. Raises OSError.

    Unlike `launch`, this neither joins the cgroup nor waits for the exec: the cgroup's processes could get
    the supervisor throttled or OOM-killed. The child reports its errors on stderr.
    """
    # The child waits for a byte on this pipe, so that the command cannot run before it is in the cgroup.
    read_end, write_end = os.pipe()
    # The supervisor's handlers must not run in the child.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        pid = os.fork()
        if pid == 0:
            try:
                os.close(write_end)
                if os.read(read_end, 1):
                    _become(account, streams)
                    os.chdir(folder)
                    os.execve(argv[0], argv, environment)  # noqa: S606
            except (OSError, ValueError) as error:
                os.write(2, f"raftos: cannot start the command: {error}\n".encode())
            finally:
                os._exit(NOT_EXECUTABLE)
        set_oom_score(pid)
        group.adopt(pid)
        os.write(write_end, b"1")
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.close(read_end)
        os.close(write_end)
    return pid


def _become(account: User, streams: Sequence[int]) -> None:
    """Give a forked child the state that `launch` gives a command."""
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    os.closerange(len(streams), soft_limit)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(FILES, hard_limit), hard_limit))
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    os.setsid()
    os.umask(UMASK)
    if account.uid != os.geteuid():
        os.setgroups(account.groups)
        os.setgid(account.gid)
        os.setuid(account.uid)


def _first_in_path(command: str, search_path: str) -> str | None:
    """Return the first match for a command in PATH, found several times faster than by `subprocess`."""
    if "/" in command:
        return None
    for folder in search_path.split(":"):
        # A relative PATH entry depends on the command's working directory, so leave the search to
        # `subprocess`.
        if not folder.startswith("/"):
            break
        file = f"{folder}/{command}"
        if os.access(file, os.F_OK):
            return file
    return None


def oom_score() -> int:
    """A command's `oom_score_adj`: above the daemon's if possible; the kubelet may set that to 1000."""
    daemon_score = int(read(OWN_OOM_SCORE) or 0)
    return min(max(daemon_score, 0) + OOM_MARGIN, MAX_OOM_SCORE)


def set_oom_score(pid: int) -> None:
    """Give a command's OOM score to a process that has no children yet."""
    with suppress(OSError):
        write(f"/proc/{pid}/oom_score_adj", str(oom_score()))


@contextmanager
def _raised_oom_score() -> Iterator[None]:
    """Let a child inherit a command's OOM score. Setting it later would miss the child's first children."""
    previous_score = read(OWN_OOM_SCORE)
    with suppress(OSError):
        write(OWN_OOM_SCORE, str(oom_score()))
    try:
        yield
    finally:
        with suppress(OSError):
            write(OWN_OOM_SCORE, previous_score)


def _classify_error(
    error: OSError | ValueError, command: str, folder: str, search_path: str, account: User
) -> Exception:
    """Convert a spawn error to CannotRun if the command is at fault; return a node fault unchanged."""
    if isinstance(error, ValueError):
        return CannotRun(NOT_EXECUTABLE, "a command cannot contain a NUL byte")
    if error.errno is None or error.errno in NODE_FAULTS:
        return error
    if error.filename == folder:
        return CannotRun(None, f"cannot work in {folder} as {account.name}: {os.strerror(error.errno)}")
    # An error about another file, such as a cgroup file, is not the command's fault.
    if error.filename != command:
        return error
    if error.errno == errno.E2BIG:
        return CannotRun(NOT_EXECUTABLE, "its arguments and environment exceed the system's size limit")
    error_number = error.errno
    with acting_as(account):
        file = diagnosis.locate(command, folder, search_path)
        # As in a shell, an unreadable directory in PATH does not turn a missing command into a denied one.
        if error_number == errno.EACCES and file is None and "/" not in command:
            error_number = errno.ENOENT
        message = diagnosis.explain(command, file, error_number)
    return CannotRun(NOT_FOUND if error_number == errno.ENOENT else NOT_EXECUTABLE, message)


def explain_not_found(command: str, folder: str, search_path: str, account: User) -> str | None:
    """The cause of exit code 127 if it is a CRLF after `#!/usr/bin/env NAME`, which execve(2) accepts."""
    with suppress(OSError), acting_as(account):
        file = diagnosis.locate(command, folder, search_path)
        if file is not None and diagnosis.has_crlf_shebang(file):
            return diagnosis.explain(command, file, errno.ENOENT)
    return None
