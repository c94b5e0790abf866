"""The modes of `files.open`: those of Python's `open`, but always binary."""

from __future__ import annotations

import re
from typing import Literal

from raftos.errors import InvalidInput

WriteMode = Literal["wb", "ab", "xb", "r+b", "w+b", "a+b", "x+b"]


def check_mode(mode: object) -> None:
    """Raise InvalidInput for an unknown mode, and for one that reads text. Letters may be in any order."""
    letters = "".join(sorted(mode, key="rwaxbt+".find)) if isinstance(mode, str) else ""
    if letters in {"r", "rt"}:
        raise InvalidInput(f"mode {mode!r} reads text; use 'rb', and io.TextIOWrapper to decode it")
    if not re.fullmatch(r"[rwax][bt]?\+?", letters):
        raise InvalidInput(f"unknown mode {mode!r}; use 'rb', 'wb', 'ab' or 'xb', optionally with '+'")
