"""Runs the CLI with a pipe for stdout whose reader closes it after some lines, as `| head -N` does.

    python closing_reader.py LINES MARKER ARGUMENT...

The reader is in this process, so the write after those lines always fails, which creates the file MARKER.
"""

import io
import os
import sys
from pathlib import Path

from raftos_cli.entry import main


class Pipe(io.RawIOBase):
    def __init__(self, lines, marker):
        self._lines = lines
        self._marker = marker
        self._reading, writing = os.pipe()
        os.dup2(writing, 1)
        os.close(writing)
        if not lines:
            os.close(self._reading)

    def fileno(self):
        return 1

    def writable(self):
        return True

    def write(self, data):
        data = bytes(data)
        if self._lines:
            line, newline, _ = data.partition(b"\n")
            if newline:
                self._lines -= 1
                if not self._lines:
                    os.close(self._reading)
            return len(line + newline)
        try:
            return os.write(1, data)
        except BrokenPipeError:
            self._marker.touch()
            raise


if __name__ == "__main__":
    sys.stdout = io.TextIOWrapper(io.BufferedWriter(Pipe(int(sys.argv[1]), Path(sys.argv[2]).absolute())))
    del sys.argv[1:3]
    main()
