"""The modes of `files.open`, which are those of Python's `open`, and its errors."""

from __future__ import annotations

import errno
import re
from typing import Literal

from raftos.errors import Conflict, InvalidInput, NotFound

WriteMode = Literal["wb", "ab", "xb", "r+b", "w+b", "a+b", "x+b"]
TextMode = Literal["r", "w", "a", "x", "r+", "w+", "a+", "x+", "rt", "wt", "at", "xt"]


class FileNotFound(NotFound, FileNotFoundError):
    errno = errno.ENOENT


class FileExists(Conflict, FileExistsError):
    errno = errno.EEXIST


def only_reads(mode: object) -> bool:
    """Whether a mode opens a file only for reading.

    Raises InvalidInput for an unknown mode. Its letters may be in any order.
    """
    letters = "".join(sorted(mode, key="rwaxbt+".find)) if isinstance(mode, str) else ""
    if not re.fullmatch(r"[rwax][bt]?\+?", letters):
        raise InvalidInput(f"unknown mode {mode!r}; use 'r', 'w', 'a' or 'x', optionally with 'b' and '+'")
    return letters in {"r", "rt", "rb"}
