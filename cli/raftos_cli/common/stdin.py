"""Inspects and reads standard input without blocking."""

from __future__ import annotations

import os
import sys


def unread_bytes() -> int:
    """Return how many bytes can be read from stdin now. Raises OSError for a device."""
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


async def read_on_thread(size_bytes: int) -> bytes:
    """Read once from stdin, in a daemon thread.

    Unlike with `asyncio.to_thread`, a read that never ends does not keep the process alive.
    """
    import asyncio
    from concurrent.futures import Future
    from threading import Thread

    result: Future[bytes] = Future()
    result.set_running_or_notify_cancel()

    def read() -> None:
        try:
            result.set_result(os.read(sys.stdin.fileno(), size_bytes))
        except OSError as error:
            result.set_exception(error)

    Thread(target=read, daemon=True).start()
    return await asyncio.wrap_future(result)
