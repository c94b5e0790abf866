"""The entry point of `raftos`. It catches Ctrl-C before importing the rest of the CLI.

The imports take 0.1 to 0.2 s, and an interrupt during them must not print a traceback. `fast_get.py` handles
simple reads without them.
"""

from __future__ import annotations

import atexit
import gc
import io
import os
import select
import sys
from typing import TYPE_CHECKING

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
    # Force UTF-8: Windows pipes default to the ANSI code page, which cannot encode every name.
    if sys.platform == "win32":
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8", errors=stream.errors, newline="\n")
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
