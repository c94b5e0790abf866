"""The program `raftos`: nothing is imported before Ctrl-C is caught.

Loading the rest takes a tenth of a second or two, in which an impatient person is to see no traceback either.
`fast_get.py` answers what needs none of it.
"""

from __future__ import annotations

import io
import select
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer


class Whole(io.FileIO):
    """A file that takes all it is given, however slowly it is read."""

    def write(self, data: ReadableBuffer, /) -> int:
        left = memoryview(data).cast("B")
        while left:
            written = super().write(left)
            if written is None:  # Somebody who shares it has made it a file that waits for nobody.
                select.select([], [self], [])
            left = left[written or 0 :]
        return memoryview(data).nbytes


def main() -> None:
    """Run a command line.

    With PYTHONUNBUFFERED, as containers have it, Python drops what a pipe does not take at once.
    """
    if sys.platform == "win32":  # Pipes would use the ANSI code page, which cannot encode every name.
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8", errors=stream.errors, newline="\n")
    elif isinstance(sys.stdout.buffer, io.FileIO):
        whole = Whole(sys.stdout.fileno(), "wb", closefd=False)
        sys.stdout = io.TextIOWrapper(whole, sys.stdout.encoding, sys.stdout.errors, write_through=True)
    try:
        from raftos_cli.fast_get import answered

        if answered(sys.argv[1:]):
            return
        from raftos_cli.main import main as run

        run()
    except KeyboardInterrupt:
        sys.exit(130)
