"""Names the copy that keeps a change which conflicts with another client's."""

from __future__ import annotations

import os
import re
import time

STEM_BYTES = 200
"""Leaves room for the mark and the extension in a name of 255 bytes."""
_EXTENSION = re.compile(r"(?<=.)(\.tar)?\.[0-9A-Za-z_+-]{1,16}\Z")


def conflict_name(name: str) -> str:
    """Return `STEM.conflict-TIME-ID.EXTENSION`, which programs and patterns treat as they do the original."""
    found = _EXTENSION.search(name)
    extension = found[0] if found else ""
    stem = name.removesuffix(extension).encode()[:STEM_BYTES].decode(errors="ignore")
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    return f"{stem}.conflict-{now}-{os.urandom(2).hex()}{extension}"
