"""Serves a `FileSystem` through libfuse 3, with the binding mfusepy."""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from ctypes.util import find_library
from functools import wraps
from pathlib import Path
from typing import Any

from raftos import errors
from raftos.client.mount.filesystem import FileSystem
from raftos.errors import InvalidInput, RaftosError

assert sys.platform == "linux"

FUSE_DEVICE = Path("/dev/fuse")
UNMOUNT_TIMEOUT_S = 30.0
M_ARENA_MAX = -8
OPERATIONS = """
    getattr access opendir readdir releasedir readlink statfs chmod chown utimens mkdir symlink link rmdir
    unlink rename create open read write truncate fsync flush release
"""
ERROR_NUMBERS = (
    (errors.NotFound, errno.ENOENT),
    (errors.TooLarge, errno.ENAMETOOLONG),
    (errors.InvalidInput, errno.EINVAL),
    (errors.Conflict, errno.ESTALE),
    (errors.NoSpace, errno.ENOSPC),
    (errors.RateLimited, errno.EIO),
    (errors.LimitReached, errno.EDQUOT),
    (errors.Denied, errno.EACCES),
    (errors.Unauthorized, errno.EACCES),
)


def check_installation() -> None:
    """Check the mount's prerequisites. Raises a RaftosError that names the one to install."""
    if not shutil.which("fusermount3"):
        raise RaftosError(
            "FUSE 3 is not installed; run `apt install fuse3` or `dnf install fuse3 fuse3-libs`"
        )
    if not os.access(FUSE_DEVICE, os.R_OK | os.W_OK):
        raise RaftosError(
            f"cannot open {FUSE_DEVICE}; run `modprobe fuse`, or start the container with "
            "`--device /dev/fuse --cap-add SYS_ADMIN`"
        )
    # mfusepy would prefer libfuse 2.
    os.environ.setdefault("FUSE_LIBRARY_PATH", find_library("fuse3") or "libfuse3.so.3")
    try:
        import mfusepy  # noqa: F401
    except OSError as error:
        raise RaftosError(f"cannot load libfuse 3: {error}; install `fuse3` or `fuse3-libs`") from error


def check_mount_point(directory: Path) -> None:
    """Remove the mount of a killed process. Raises InvalidInput unless it is an empty directory."""
    try:
        os.statvfs(directory)
    except OSError as error:
        if error.errno == errno.ENOTCONN and (fusermount := shutil.which("fusermount3")):
            subprocess.run([fusermount, "-uzq", directory], check=False, timeout=UNMOUNT_TIMEOUT_S)
    if os.path.ismount(directory):
        raise InvalidInput(f"{directory} is already a mount point; unmount it, or choose another directory")
    try:
        if any(directory.iterdir()):
            raise InvalidInput(f"{directory} is not empty; choose an empty directory")
    except OSError as error:
        raise InvalidInput(
            f"cannot mount on {directory}: {error.strerror}; give an empty directory"
        ) from error


def caller() -> int:
    """The thread id of the program whose request this thread serves."""
    import mfusepy

    return int(mfusepy.fuse_get_context()[2])


class _Operations:
    use_ns = True

    def __init__(
        self, files: FileSystem, on_mounted: Callable[[], None], warn: Callable[[str], None]
    ) -> None:
        self._on_mounted, self._warn, self._last_warning = on_mounted, warn, ""
        for name in OPERATIONS.split():
            setattr(self, name, self._with_error_numbers(getattr(files, name)))

    def _with_error_numbers(self, operation: Callable[..., object]) -> Callable[..., object]:
        @wraps(operation)
        def call(*arguments: object) -> object:
            try:
                return operation(*arguments)
            except RaftosError as error:
                number = next(
                    (number for kind, number in ERROR_NUMBERS if isinstance(error, kind)), errno.EIO
                )
                if number != errno.ENOENT and error.message != self._last_warning:
                    self._last_warning = error.message
                    self._warn(error.message)
                raise OSError(number, error.message) from error

        return call

    def init_with_config(self, _connection: Any, config: Any) -> None:
        config.nullpath_ok = config.hard_remove = config.use_ino = True
        self._on_mounted()


def serve(
    files: FileSystem, directory: Path, on_mounted: Callable[[], None], warn: Callable[[str], None]
) -> None:
    """Serve until the directory is unmounted, or SIGINT, SIGTERM or SIGHUP arrives. Raises RaftosError."""
    import mfusepy

    class Fuse(mfusepy.FUSE):  # type: ignore[misc]
        def truncate_fuse_3(self, path: bytes | None, length: int, info: Any) -> Any:
            return self.ftruncate(path, length, info)  # The binding would drop the descriptor.

        def rename_fuse_3(self, old: bytes, new: bytes, flags: int) -> Any:
            # The binding would drop the flags, and so turn an exchange into a replacement.
            names = (each.decode(self.encoding, self.errors) for each in (old, new))
            return self.operations.rename(*names, flags)

    # glibc would keep freed blocks and chunks in a separate arena for each thread.
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(M_ARENA_MAX, 1)
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:  # libfuse handles only signals that have no handler.
            signal.signal(number, signal.SIG_DFL)
    try:
        Fuse(
            _Operations(files, on_mounted, warn),
            str(directory),
            foreground=True,
            fsname="raftos",
            subtype="raftos",
            max_idle_threads=10,  # libfuse 3.14 prints a warning about its own default.
        )
    except RuntimeError as error:
        if error.args not in {(7,), (8,)}:  # libfuse's codes, by version, for a loop that a signal ended.
            raise RaftosError(f"cannot mount on {directory}; see the message above") from error
