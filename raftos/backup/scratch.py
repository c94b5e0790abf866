"""Unnamed files in TMPDIR. Their errors name it, so that a full TMPDIR is not mistaken for a full target."""

from __future__ import annotations

import io
import os
import tempfile
from typing import Any, BinaryIO


class _RawFile(io.FileIO):
    def write(self, content: Any, /) -> int:
        try:
            return super().write(content)
        except OSError as error:
            raise OSError(error.errno, f"{error.strerror} in TMPDIR", tempfile.gettempdir()) from error


def scratch_file() -> BinaryIO:
    """Open a new file, which is deleted when it is closed."""
    with tempfile.TemporaryFile(buffering=0) as file:
        return io.BufferedRandom(_RawFile(os.dup(file.fileno()), "r+"))
