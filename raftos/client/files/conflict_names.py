"""Names the copy that keeps a change which conflicts with another client's."""

from __future__ import annotations

import os
import time

STEM_BYTES = 200
"""Leaves room for the suffix in a name of 255 bytes."""


def conflict_name(name: str) -> str:
    """Return `NAME.conflict-TIME-ID`."""
    stem = name.encode()[:STEM_BYTES].decode(errors="ignore")
    return f"{stem}.conflict-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{os.urandom(2).hex()}"
