"""Spawns a command with its user, limits, directory and environment.

The keeper is a member of the command's group while it starts it, so the command is born there: whatever it
starts in its first moment is in the group too. Nothing of Python runs between fork and exec, which makes a
start several times cheaper, and lets `subprocess` use vfork(2) unless the user changes.
"""

from __future__ import annotations

import errno
import os
import pwd
import resource
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import lru_cache, partial
from typing import NamedTuple

from raftos.agent.supervisor import diagnosis
from raftos.agent.supervisor.containment import Group
from raftos.agent.supervisor.procfs import read, write

NOT_FOUND = 127
NOT_EXECUTABLE = 126
UMASK = 0o022
FILES = 1_024
"""The usual limit of open files; the daemon raises its own, and some programs go through all there may be."""
RESERVED_DESCRIPTORS = 8
NODE_FAULTS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN})
"""Errors that mean the node ran out of a resource, whatever the command is."""
OOM_MARGIN = 500
"""Added to the daemon's OOM score adjustment, so that the kernel kills a command first."""
MAX_OOM_SCORE = 1_000
SHELL_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class CannotRun(Exception):
    """The command did not begin, because of what it is; `exit_code` is what a shell would say."""

    def __init__(self, exit_code: int | None, sentence: str) -> None:
        super().__init__(sentence)
        self.exit_code = exit_code


class DescriptorReserve:
    """Low descriptor numbers kept for `launch`.

    `launch` lowers the limit to `FILES` for the child to inherit, and can then only open numbers below it.
    Without a reserve, a few hundred running commands would occupy all of those.
    """

    def __init__(self, placeholder: int) -> None:
        self._placeholder = placeholder
        self._held = self._acquire()

    def _acquire(self) -> list[int]:
        return [os.dup(self._placeholder) for _ in range(RESERVED_DESCRIPTORS)]

    @contextmanager
    def released(self) -> Iterator[None]:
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
    """A user of this system, by default the keeper's own. Raises OSError."""
    if name is not None:
        try:
            found = pwd.getpwnam(name)
        except KeyError:
            raise OSError(errno.EINVAL, f"there is no user {name!r} on this machine") from None
        groups = os.getgrouplist(found.pw_name, found.pw_gid)
        return User(found.pw_name, found.pw_uid, found.pw_gid, groups, found.pw_dir)
    uid, gid = os.geteuid(), os.getegid()
    try:
        own = pwd.getpwuid(uid)
    except KeyError:  # Containers run as users that nobody has named.
        return User(str(uid), uid, gid, os.getgroups(), "/")
    return User(own.pw_name, uid, gid, os.getgroups(), own.pw_dir)


def environment(of: User, own: dict[str, str]) -> dict[str, str]:
    """The environment of a command: `own`, and of the daemon's only where programs are and the language."""
    kept = {name: os.environ[name] for name in ("PATH", "LANG", "LC_ALL", "TZ") if name in os.environ}
    return {
        "PATH": SHELL_PATH, "LANG": "C.UTF-8", **kept,
        "HOME": of.home, "USER": of.name, "LOGNAME": of.name, **own,
    }  # fmt: skip


@contextmanager
def acting_as(of: User) -> Iterator[None]:
    """Access files with a user's permissions. Raises OSError."""
    if of.uid == os.geteuid():
        yield
        return
    groups = os.getgroups()
    try:
        os.setgroups(of.groups)
        os.setegid(of.gid)
        os.seteuid(of.uid)
        yield
    finally:
        os.seteuid(os.getuid())
        os.setegid(os.getgid())
        os.setgroups(groups)


@contextmanager
def entered(folder: str, of: User) -> Iterator[None]:
    """Work in a folder meanwhile, if this user may get there. Raises OSError.

    A command would go to its folder before it changes its user: as root, past folders that are closed to that
    user, to what is open to everybody because it lies beneath them.
    """
    home = os.open(".", os.O_PATH | os.O_DIRECTORY)
    try:
        with acting_as(of):
            os.chdir(folder)
        yield
    finally:
        os.fchdir(home)
        os.close(home)


def launch(
    argv: list[str],
    environment: dict[str, str],
    folder: str,
    group: Group,
    streams: Sequence[int],
    of: User,
    *,
    is_ours: bool = False,
    open_files: int | None = None,
) -> int:
    """Start a command in a session of its own, and return its pid. Raises CannotRun, OSError.

    `is_ours`: its folder was made for it, and not named by whoever ordered it.
    """
    files, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    stdin, stdout, stderr = streams
    changes = of.uid != os.geteuid()
    place = entered(folder, of) if changes and not is_ours else None
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(open_files or FILES, most), most))
    try:
        with place or nullcontext(), group.entered():
            spawn = partial(
                subprocess.Popen, argv, env=environment, cwd=None if place else folder,
                stdin=stdin, stdout=stdout, stderr=stderr,
                start_new_session=True, umask=UMASK,
                close_fds=False,  # All others of the keeper's close by themselves.
                user=of.uid if changes else None,
                group=of.gid if changes else None,
                extra_groups=of.groups if changes else None,
            )  # fmt: skip
            try:
                process = spawn(executable=_first_in_path(argv[0], environment["PATH"]))
            except OSError:  # The full search skips files that the user cannot run.
                process = spawn()
    except (OSError, ValueError) as error:
        raise _verdict(error, argv[0], folder, environment["PATH"], of) from error
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (files, most))
    process.returncode = 0  # The keeper waits for all its children itself.
    with suppress(OSError):
        write(f"/proc/{process.pid}/oom_score_adj", str(_oom_score()))
    return process.pid


def _first_in_path(command: str, search_path: str) -> str | None:
    """The first file that a search would try, which `subprocess` takes several times as long to find."""
    for folder in () if "/" in command else search_path.split(":"):
        if not folder.startswith("/"):  # It depends on the command's working directory.
            break
        if os.access(file := f"{folder}/{command}", os.F_OK):
            return file
    return None


def _oom_score() -> int:
    """A command's adjustment. The supervisor inherits the daemon's, which the kubelet may set to 1000."""
    own = int(read("/proc/self/oom_score_adj") or 0)
    return min(max(own, 0) + OOM_MARGIN, MAX_OOM_SCORE)


def _verdict(error: OSError | ValueError, command: str, folder: str, search_path: str, of: User) -> Exception:
    """The error as a sentence, if the fault lies in the order and not in this machine."""
    if isinstance(error, ValueError):
        return CannotRun(NOT_EXECUTABLE, "a command cannot contain a NUL byte")
    if error.errno is None or error.errno in NODE_FAULTS:
        return error
    if error.filename == folder:
        return CannotRun(None, f"cannot work in {folder} as {of.name}: {os.strerror(error.errno)}")
    if error.filename != command:  # For example a cgroup file.
        return error
    if error.errno == errno.E2BIG:
        return CannotRun(NOT_EXECUTABLE, "its arguments and environment exceed the system's size limit")
    with acting_as(of):
        message = diagnosis.explain(command, diagnosis.locate(command, folder, search_path), error.errno)
    return CannotRun(NOT_FOUND if error.errno == errno.ENOENT else NOT_EXECUTABLE, message)


def explain_not_found(command: str, folder: str, search_path: str, of: User) -> str | None:
    """The cause of exit code 127 if it is a CRLF after `#!/usr/bin/env NAME`, which execve(2) accepts."""
    with suppress(OSError), acting_as(of):
        file = diagnosis.locate(command, folder, search_path)
        if file is not None and diagnosis.has_crlf_shebang(file):
            return diagnosis.explain(command, file, errno.ENOENT)
    return None
