"""Portable wrappers for signals, clocks and file locks, so the client runs on Linux, macOS and Windows."""

from __future__ import annotations

import errno
import os
import signal
import sys
import time

from raftos.errors import InvalidInput

IS_LINUX = sys.platform == "linux"
IS_WINDOWS = sys.platform == "win32"


def require_linux(what: str) -> None:
    """Raise InvalidInput unless running on Linux. `what` names the feature that needs it, for the message."""
    if not IS_LINUX:
        raise InvalidInput(
            f"{what} needs Linux, where members and agents run; to use a cluster from this machine, run "
            "`raftos login HOST`"
        )


def available_signals(*names: str) -> tuple[signal.Signals, ...]:
    """Return the signals with these names, skipping any that this operating system lacks."""
    return tuple(signal.Signals[name] for name in names if hasattr(signal, name))


if sys.platform == "win32":
    import msvcrt

    def uptime_s() -> float:
        """A monotonic clock that keeps counting while the machine sleeps."""
        return time.monotonic()

    def lock_file(descriptor: int, *, wait: bool = False) -> None:
        """Lock an empty file exclusively, waiting up to 10 s. Raises BlockingIOError if it is locked."""
        try:
            msvcrt.locking(descriptor, msvcrt.LK_LOCK if wait else msvcrt.LK_NBLCK, 1)
        except PermissionError:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from None

    def unlock_file(descriptor: int) -> None:
        msvcrt.locking(descriptor, msvcrt.LK_UNLCK, 1)

else:
    import fcntl

    def uptime_s() -> float:
        """A monotonic clock that keeps counting while the machine sleeps.

        On macOS, CLOCK_MONOTONIC does so, but `time.monotonic` does not.
        """
        return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))

    def lock_file(descriptor: int, *, wait: bool = False) -> None:
        """Lock a file exclusively. Without `wait`, raises BlockingIOError if it is locked."""
        fcntl.flock(descriptor, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)

    def unlock_file(descriptor: int) -> None:
        fcntl.flock(descriptor, fcntl.LOCK_UN)
