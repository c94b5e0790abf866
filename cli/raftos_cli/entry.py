"""The entry point of `raftos`. It catches Ctrl-C before importing the rest of the CLI.

The imports take 0.1 to 0.2 s, and an interrupt during them must not print a traceback. `fast_get.py` handles
simple reads without them.
"""

from __future__ import annotations

import atexit
import errno
import gc
import io
import os
import select
import sys
from typing import TYPE_CHECKING, TextIO

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer


class FullWriteFile(io.FileIO):
    """A raw file whose `write` retries partial writes until all data is written."""

    def write(self, data: ReadableBuffer, /) -> int:
        left = memoryview(data).cast("B")
        while left:
            written = super().write(left)
            # The write would block, because another process made the shared descriptor non-blocking.
            if written is None:
                select.select([], [self], [])
            left = left[written or 0 :]
        return memoryview(data).nbytes


class WindowsOutputFile(io.FileIO):
    """A raw file that raises BrokenPipeError for a closed pipe, which Windows reports as EINVAL."""

    def write(self, data: ReadableBuffer, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno == errno.EINVAL:
                raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from error
            raise


def windows_output(stream: TextIO) -> TextIO:
    """Return stdout or stderr as on other systems: with UTF-8, LF and BrokenPipeError."""
    if not isinstance(stream, io.TextIOWrapper):
        return stream
    # Pipes default to the ANSI code page, which cannot encode every name.
    stream.reconfigure(encoding="utf-8", errors=stream.errors, newline="\n")
    if stream.isatty():
        return stream
    raw = WindowsOutputFile(stream.fileno(), "wb", closefd=False)
    return io.TextIOWrapper(
        raw if stream.write_through else io.BufferedWriter(raw),
        encoding=stream.encoding,
        errors=stream.errors,
        newline="\n",
        line_buffering=stream.line_buffering,
        write_through=stream.write_through,
    )


def _reserve_standard_descriptors() -> None:
    """Fill the descriptors closed by `<&-` or `2>&-`. libuv aborts if one of its own is below 3."""
    for stream in (sys.stdin, sys.stderr):
        if stream is None:
            os.open(os.devnull, os.O_RDWR)


def main() -> None:
    """Run the CLI.

    Stdout is wrapped because, with PYTHONUNBUFFERED as in containers, Python drops the rest of a partial
    write.
    """
    if sys.stdout is None:
        sys.stderr.write("Error: stdout is closed; to discard the output, redirect it to /dev/null\n")
        sys.exit(2)
    _reserve_standard_descriptors()
    if sys.platform == "win32":
        sys.stdout = windows_output(sys.stdout)
        sys.stderr = windows_output(sys.stderr)
    elif isinstance(sys.stdout.buffer, io.FileIO):
        whole = FullWriteFile(sys.stdout.fileno(), "wb", closefd=False)
        sys.stdout = io.TextIOWrapper(whole, sys.stdout.encoding, sys.stdout.errors, write_through=True)
    if sys.platform != "win32" and isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
        sys.stdout.reconfigure(errors="surrogateescape")  # A local file's name need not be UTF-8.
    atexit.register(gc.freeze)  # Collecting garbage at exit takes an eighth of a short command's time.
    try:
        from raftos_cli.fast_get import try_fast_get

        if try_fast_get(sys.argv[1:]):
            return
        from raftos_cli.main import main as run

        run()
    except KeyboardInterrupt:
        sys.exit(130)
