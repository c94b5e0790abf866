"""Inspects standard input without blocking."""

from __future__ import annotations

import os
import sys


def unread_bytes() -> int:
    """The bytes waiting. Raises OSError for a device, and on Windows BrokenPipeError at the end."""
    if sys.platform == "win32":
        import _winapi
        import msvcrt
        import stat

        status = os.fstat(sys.stdin.fileno())
        if stat.S_ISREG(status.st_mode):
            return status.st_size - sys.stdin.buffer.tell()
        return int(_winapi.PeekNamedPipe(msvcrt.get_osfhandle(sys.stdin.fileno()))[0])
    import fcntl
    import termios

    return int.from_bytes(fcntl.ioctl(sys.stdin, termios.FIONREAD, bytes(4)), sys.byteorder)
